"""TCP links between members, with optional mutual TLS.

Each pair of members has one link, which also carries forwarded requests. Messages are msgpack from
a fixed, typed set, and pickle is never read. The first one, the *hello*, names the sender, the
recipient, the cluster and the newest messages that the node can read.

With certificates, no frame is parsed until the certificate names a member by its exact DNS name,
and the hello must come from that member. Established links keep their certificates. There is no
revocation list: the operator replaces the CA and restarts the nodes.
"""
