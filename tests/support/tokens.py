"""An ``oauth_cb`` for a broker that accepts unsigned tokens."""

import base64
import json
import time

issued = []


def token(lifetime_s=None):
    now = time.time()
    expiry = now + float(lifetime_s or 900)
    parts = {"alg": "none"}, {"sub": "agents", "iat": now - 5, "exp": expiry}
    coded = (base64.urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=") for part in parts)
    issued.append(lifetime_s)
    return b".".join(coded).decode() + ".", expiry
