"""Restrict a server to those who have its token.

Even on localhost, other users of the machine can connect, and so can a web site whose name resolves to it (DNS
rebinding).
"""

import secrets

from starlette.datastructures import MutableHeaders
from starlette.middleware import Middleware
from starlette.middleware.trustedhost import TrustedHostMiddleware
from starlette.requests import HTTPConnection
from starlette.responses import JSONResponse, PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

LOCAL_HOSTS = ("localhost", "127.0.0.1", "[::1]")
STARTUP_PATH = "/gradio_api/startup-events"  # Gradio requests it while it starts; the answer is only a status
REFUSAL = "This page needs its token. Open the full address that midway-hub printed when it started."


class Access:
    """The tokens of one server. A request needs one as `?token=`, or the cookie that such a request receives.

    Args:
        local_host: The address of a server that only this machine reaches; requests for other hosts are then refused.

    Attributes:
        token: Valid for as long as the server runs.
    """

    def __init__(self, local_host: str | None) -> None:
        self._local_host = local_host
        self.token = secrets.token_urlsafe()
        self._single_use: set[str] = set()

    def single_use_token(self) -> str:
        """Return a token for a browser's command line, which other users of the machine can read."""
        token = secrets.token_urlsafe()
        self._single_use.add(token)
        return token

    def middleware(self) -> list[Middleware]:
        """Return the checks of the `Host` header and the token."""
        host = self._local_host
        hosts = ["*"] if host is None else [*LOCAL_HOSTS, f"[{host.strip('[]')}]" if ":" in host else host]
        return [
            Middleware(TrustedHostMiddleware, allowed_hosts=hosts),
            Middleware(_TokenMiddleware, access=self),
        ]

    def accepts(self, token: str) -> bool:
        """Return whether a token is valid, and use it up if it is for a single use."""
        if token in self._single_use:
            self._single_use.remove(token)
            return True
        return secrets.compare_digest(token.encode(), self.token.encode())


class _TokenMiddleware:
    def __init__(self, app: ASGIApp, access: Access) -> None:
        self._app = app
        self._access = access

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan" or scope["path"] == STARTUP_PATH:
            await self._app(scope, receive, send)
            return

        request = HTTPConnection(scope)
        cookie = f"midway-hub-{request.url.port}"  # browsers share cookies between the ports of a host

        async def send_with_cookie(message: Message) -> None:
            if message["type"] == "http.response.start":
                value = f"{cookie}={self._access.token}; Path=/; HttpOnly; SameSite=Strict"
                MutableHeaders(scope=message).append("Set-Cookie", value)
            await send(message)

        if self._access.accepts(request.query_params.get("token", "")):
            await self._app(scope, receive, send_with_cookie)
        elif self._access.accepts(request.cookies.get(cookie, "")):
            await self._app(scope, receive, send)
        elif scope.get("method") == "POST":  # of a page from before a restart, whose script shows the error
            await JSONResponse({"error": REFUSAL}, status_code=401)(scope, receive, send)
        else:
            await PlainTextResponse(REFUSAL, status_code=401)(scope, receive, send)
