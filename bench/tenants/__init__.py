"""One task per tenant, compared with locks in PostgreSQL and Redis."""
