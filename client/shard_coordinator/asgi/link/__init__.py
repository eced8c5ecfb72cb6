"""What only web workers add to a link: who may open one, and the scope's identity.

1. Each worker creates an Ed25519 key at startup, and registers `wss://HOST:PORT#FINGERPRINT`.
2. The caller accepts only that certificate, over TLS 1.3, so another process that reuses the port
   gets no request.
3. The caller signs the owner's fingerprint, so no other worker accepts the proof. The owner
   compares the caller's certificate with its registered address.
4. On the Unix socket, the owner requires the same signature, and returns its own in place of TLS.
   Any user could bind that socket's name, so the caller first checks the user of the process behind
   it. Each signature states its purpose, so none is valid on the other kind of socket.
"""
