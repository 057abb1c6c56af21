"""Name the cause of an obstore failure, and the setting that fixes it.

obstore's messages may quote requests and credentials, so only their status and error code are passed on.
"""

from __future__ import annotations

import re
from typing import Final

from ...errors.bucket import (
    AccessDeniedError,
    BucketError,
    BusyError,
    DownError,
    NoCredentialsError,
    NotThereError,
    SettingsError,
)

_STATUS: Final = re.compile(r"status code: (\d{3}[ A-Za-z]*)")
_CODE: Final = re.compile(r"<Code>([A-Za-z]{1,64})<")
_BUSY: Final = re.compile(r"status code: (408|429|5(?!01))|<Code>(RequestTimeout|SlowDown|InternalError)<")

_KEYS: Final = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or the profile in ~/.aws",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS",
    "az": "AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN",
}
_TOKENS: Final = {
    "s3": "AWS_SESSION_TOKEN and its keys",
    "gs": "GOOGLE_BEARER_TOKEN",
    "az": "AZURE_STORAGE_SAS_TOKEN or AZURE_STORAGE_TOKEN",
}
_IDENTITIES: Final = {
    "s3": "AWS_ROLE_ARN and AWS_WEB_IDENTITY_TOKEN_FILE",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS or run 'gcloud auth application-default login'",
    "az": "AZURE_CLIENT_ID, AZURE_TENANT_ID and their secret or token file, or run 'az login'",
}
_ADDRESSES: Final = {"s3": "AWS_ENDPOINT_URL and AWS_REGION", "az": "AZURE_STORAGE_ACCOUNT_NAME"}

_CAUSES: Final[tuple[tuple[str, type[BucketError], str, str | None], ...]] = (
    (
        "/latest/api/token|/latest/meta-data/|/computeMetadata/|oauth2/token\\?api-version",
        NoCredentialsError,
        "no credentials are set, and this machine has no role",
        "set {keys}",
    ),
    (
        "POST REDACTED|performing token request|read(ing federated)? token file|AzureCli",
        SettingsError,
        "the identity provider gave no token",
        "check {identity}",
    ),
    (
        "unknown variant `(external|impersonated)",
        SettingsError,
        "federated and impersonated credentials are not supported",
        "name a service account's key in GOOGLE_APPLICATION_CREDENTIALS, or use the instance's account",
    ),
    (
        "(Open|Decode)Credentials|InvalidAccessKey \\{|SasComponent",
        SettingsError,
        "unusable credentials",
        "check {keys}",
    ),
    ("MissingAccount", SettingsError, "no storage account is named", "set AZURE_STORAGE_ACCOUNT_NAME"),
    ("<Code>NoSuchBucket<", BucketError, "the bucket does not exist", "create it, or correct mirror.url"),
    ("<Code>ContainerNotFound<", BucketError, "the container does not exist", "create it, or correct mirror.url"),
    (
        "<Code>RequestTimeTooSkewed<|Request date header too old",
        BucketError,
        "this machine's clock is too far from the store's",
        "synchronize it",
    ),
    (
        "<Code>(ExpiredToken|InvalidToken|InvalidTokenId|TokenRefreshRequired)<|not valid in the specified time",
        SettingsError,
        "the session token has expired or is invalid",
        "renew {token} and restart the daemon, or use a role, which renews itself",
    ),
    (
        "incorrectly configured region|<Code>(AuthorizationHeaderMalformed|InvalidRegion|IllegalLocationConstraint)",
        SettingsError,
        "the bucket is in another region",
        "set AWS_REGION to the bucket's region",
    ),
    ("<Code>InvalidAccessKeyId<", SettingsError, "the store does not know the access key", "check {keys}"),
    ("<Code>SignatureDoesNotMatch<", SettingsError, "the secret key is wrong", "check {keys}"),
    ("<Code>AuthenticationFailed<|status code: 401", SettingsError, "the credentials are wrong", "check {keys}"),
    (
        "<Code>(QuotaExceeded|XMinioStorageFull|XMinioAdminBucketQuotaExceeded)<|status code: 507",
        BucketError,
        "the store is full",
        "raise its quota, or retain fewer versions",
    ),
    ("NotValidForName", BucketError, "the server's TLS certificate is for another name", "check {address}"),
    (
        "InvalidCertificate\\(\\s*(Expired|NotValidYet)",
        BucketError,
        "the server's TLS certificate is out of date",
        "renew it, or set this machine's clock",
    ),
    (
        "CaUsedAsEndEntity",
        BucketError,
        "the server uses a CA's certificate as its own",
        "give the server a certificate with CA:FALSE",
    ),
    (
        "InvalidCertificate",
        SettingsError,
        "the server's TLS certificate is not trusted",
        "name a readable PEM file with its CA in {bundle}",
    ),
    ("InvalidContentType", BucketError, "the server does not speak TLS", "its address may need http://"),
    ("failed to lookup address", DownError, "the server's name does not resolve", "check {address}"),
    ("Connection refused", DownError, "connection refused", "check that the store runs, and {address}"),
    ("kind: (Connect|Request|Interrupted|Timeout)", DownError, "the connection failed", None),
    ("EmptySegment", BucketError, "the path contains '//'", "correct mirror.url"),
    ("No space left on device", BucketError, "no space left on device", "free disk space"),
    ("Read-only file system", BucketError, "read-only file system", "mount it writable"),
)
"""A pattern in obstore's message, with the error's class, its cause and its remedy. The first match counts."""

_KINDS: Final = {
    "GenericError": "the request failed",
    "PermissionDeniedError": "access denied",
    "PermissionError": "permission denied",
    "UnauthenticatedError": "no valid credentials in the environment",
    "NotSupportedError": "the store does not support this operation",
    "InvalidPathError": "invalid path",
    "FileExistsError": "the directory cannot be used",
    "NotADirectoryError": "the directory cannot be used",
    "OSError": "the directory cannot be used",
}


def diagnose(url: str, path: str, error: BaseException) -> BucketError:
    """Return the error to show for what obstore raised."""
    text, kind, scheme = str(error), type(error).__name__, url.partition(":")[0]
    settings = {
        "keys": _KEYS.get(scheme, "the store's environment variables"),
        "token": _TOKENS.get(scheme, "it"),
        "identity": _IDENTITIES.get(scheme, "the store's environment variables"),
        "address": _ADDRESSES.get(scheme, "mirror.url"),
        "bundle": "AWS_CA_BUNDLE" if scheme == "s3" else "SSL_CERT_FILE",
    }
    for pattern, made, cause, remedy in _CAUSES:
        if re.search(pattern, text):
            return made(f"{url}: {cause}", remedy=remedy and remedy.format_map(settings))
    if isinstance(error, FileNotFoundError):
        return NotThereError(f"{url}/{path}: not found")
    status, code = _STATUS.search(text), _CODE.search(text)
    cause = f"the store returned {status[1].strip()}" if status else _KINDS.get(kind, "invalid URL or settings")
    message = f"{url}/{path}: {cause}" + (f" ({code[1]})" if code else "")
    # obstore has no error type for a denied listing.
    if kind == "PermissionDeniedError" or (status is not None and status[1].startswith("403")):
        return AccessDeniedError(message)
    return (BusyError if _BUSY.search(text) else BucketError)(message)
