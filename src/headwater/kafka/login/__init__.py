"""Logins to brokers: OAuth tokens, their providers, and TLS for clients written in Python.

Notes:
- After a refused login, ``connect`` raises ``AuthenticationFailed`` in about a second. Commands
  exit with 4, except ``doctor``, which exits with 1.
- A running process whose credentials are revoked logs the refusals and keeps trying. Its calls time
  out.
- If brokers limit the rate of connections, raise ``reconnect.backoff.ms``. It is 500 with TLS or
  SASL, and otherwise 10. A client without a broker tries up to twice in each interval, and a
  program has five or more clients. The back-off can delay a client's first transaction by half its
  value.
- Kerberos, and OIDC with assertions or instance metadata, are left to librdkafka. They are not
  tested, each client logs in separately, and insights refuses them.
- Insights ignores ``ssl.curves.list``, ``ssl.sigalgs.list``, ``ssl.providers`` and
  ``ssl.engine.*``.
- If an OAuth provider is down, a process uses its old token until that expires. Calls then raise
  ``Unavailable`` until the provider answers again.
- For a provider other than OIDC or MSK, set ``oauth_cb`` to your own ``module:function``. The
  function receives ``sasl.oauthbearer.config``, and returns ``(token, expiry)``, with the expiry in
  seconds since 1970.
- To pass a certificate or key as text, replace ``.location`` in its property with ``.pem``.
"""
