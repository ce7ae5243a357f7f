"""The remote sides of tests: those of `benchmarks.sites.remote_sides`, which explains them, and an OAuth provider."""

import base64
import hashlib
import secrets
import urllib.parse
from email.message import Message
from pathlib import Path

from benchmarks.sites.remote_sides import Answer, Call, Endpoint, Mail, MailServer, PaymentServer

__all__ = ["Answer", "Call", "Endpoint", "Mail", "MailServer", "OAuthProvider", "PaymentServer"]


class OAuthProvider(Endpoint):
    """The authorization code flow of RFC 6749, with optional PKCE: `/authorize`, `/token` and `/userinfo`.

    `/authorize` logs `user` in without asking. A code is valid once. The client's secret is either the form field
    `client_secret` or the password of basic authentication.
    """

    host = "login.test"
    client_id = "site"
    client_secret = "client-secret-a83d57e0"

    def __init__(self, directory: Path, tls: bool = True, port: int = 0) -> None:
        super().__init__(directory, tls, port)
        self.user = {"sub": "1001", "preferred_username": "ada", "name": "Ada Lovelace", "email": "ada@example.test"}
        self._grants: dict[str, dict[str, str]] = {}
        self._tokens: set[str] = set()

    def authorize(self, url: str) -> str:
        """Act as the browser that was sent to `url` of this provider; return the URL to which it is sent back."""
        return self._authorize(Call("GET", url, Message(), b"")).headers["Location"]

    def answer(self, call: Call) -> Answer:
        if call.path == "/authorize":
            return self._authorize(call)
        if (call.method, call.path) == ("POST", "/token"):
            return self._token(call)
        if call.path == "/userinfo" and call.headers.get("Authorization", "").removeprefix("Bearer ") in self._tokens:
            return Answer(body=self.user)
        return Answer(401, {"error": "invalid_token"})

    def _authorize(self, call: Call) -> Answer:
        grant, code = call.fields, secrets.token_urlsafe(16)
        if (grant.get("client_id"), grant.get("response_type")) != (self.client_id, "code"):
            return Answer(400, {"error": "invalid_request"})
        self._grants[code] = grant
        query = urllib.parse.urlencode({"code": code, "state": grant.get("state", "")})
        separator = "&" if "?" in grant["redirect_uri"] else "?"
        return Answer(302, headers={"Location": grant["redirect_uri"] + separator + query})

    def _token(self, call: Call) -> Answer:
        form = call.fields
        basic = "Basic " + base64.b64encode(f"{self.client_id}:{self.client_secret}".encode()).decode()
        if form.get("client_secret") != self.client_secret and call.headers.get("Authorization") != basic:
            return Answer(401, {"error": "invalid_client"})
        grant = self._grants.pop(form.get("code", ""), None)
        proof = base64.urlsafe_b64encode(hashlib.sha256(form.get("code_verifier", "").encode()).digest())
        challenge = proof.rstrip(b"=").decode()
        if grant is None or grant["redirect_uri"] != form.get("redirect_uri"):
            return Answer(400, {"error": "invalid_grant"})
        if grant.get("code_challenge", challenge) != challenge:
            return Answer(400, {"error": "invalid_grant"})
        self._tokens.add(token := secrets.token_urlsafe(24))
        return Answer(body={"access_token": token, "token_type": "Bearer", "expires_in": 3600})
