"""What every connection to the nodes needs: endpoints, tokens and retries."""
