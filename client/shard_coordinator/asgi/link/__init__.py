"""What only web workers add to a link: who may open one, and the scope's identity."""
