"""Read and write a release's Secrets with the pod's service account."""

from __future__ import annotations

import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from ...config.units import format_host
from ...errors import BadInputError, UnreachableError

ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S: Final = 5.0


class MissingSecretError(UnreachableError):
    """A Secret is missing. The head may not create it, because a Role cannot limit `create` to certain names."""

    remedy = "run 'helm upgrade', which recreates the Secret"


class Metadata(msgspec.Struct, frozen=True, rename="camel"):
    """The name of an object, and the version on which a write is conditional."""

    name: str
    resource_version: str


class Secret(msgspec.Struct, frozen=True):
    """A Secret, with its values decoded."""

    metadata: Metadata
    data: dict[str, bytes] = {}


@dataclass(frozen=True)
class Secrets:
    """The Secrets whose names begin with `prefix`. Its calls raise UnreachableError."""

    prefix: str
    url: str
    account: Path

    @classmethod
    def in_pod(cls, prefix: str) -> Secrets:
        """Find the API server. Raises BadInputError outside a pod."""
        try:
            host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
            namespace = (ACCOUNT / "namespace").read_text().strip()
        except (KeyError, OSError):
            raise BadInputError(
                "this command needs a Kubernetes pod with a service account",
                remedy="elsewhere, use 'patchswarm init' and 'patchswarm daemon'",
            ) from None
        return cls(prefix, f"https://{format_host(host)}:{port}/api/v1/namespaces/{namespace}/secrets", ACCOUNT)

    async def read(self, suffix: str) -> Secret:
        """Return the Secret PREFIX-`suffix`."""
        return await self._call("GET", f"{self.prefix}-{suffix}")

    async def write(self, secret: Secret, values: Mapping[str, bytes]) -> Secret:
        """Set those values that differ. This fails if the Secret has changed since it was read."""
        if values.items() <= secret.data.items():
            return secret
        patch = msgspec.json.encode(Secret(secret.metadata, dict(values)))
        return await self._call("PATCH", secret.metadata.name, patch)

    async def _call(self, method: str, name: str, body: bytes | None = None) -> Secret:
        failure = f"cannot {'write' if body else 'read'} the Secret {name}"
        try:
            token = (self.account / "token").read_text().strip()  # the kubelet replaces it from time to time
            headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"}
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(self.account / "ca.crt")
            async with (
                aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(TIMEOUT_S)) as session,
                session.request(method, f"{self.url}/{name}", data=body, headers=headers, ssl=context) as answer,
            ):
                if answer.ok:
                    return msgspec.json.decode(await answer.read(), type=Secret)
        except (aiohttp.ClientError, OSError, msgspec.DecodeError) as error:
            cause = str(error) or "the API server does not answer"
            raise UnreachableError(f"{failure}: {cause}", remedy="") from None
        failure += f": {answer.status} {answer.reason}"  # not the body, which can quote the request
        if answer.status == HTTPStatus.NOT_FOUND:
            raise MissingSecretError(failure)
        remedy = f"check the Role {self.prefix}-head" if answer.status == HTTPStatus.FORBIDDEN else ""
        raise UnreachableError(failure, remedy=remedy)
