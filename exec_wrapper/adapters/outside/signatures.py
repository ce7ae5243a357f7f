"""Verifies the Ed25519 signatures of the gateway and the proxy.

OpenSSL, which every image has because Python depends on it, decides which are valid. libsodium is more than twice as
fast, but refuses some signatures that OpenSSL accepts, and that the owner of a key can make on purpose. It is therefore
only asked first, so that replicas with and without it never differ.
"""

import ctypes
from collections.abc import Callable, Sequence
from ctypes import c_char_p, c_int, c_size_t, c_ulonglong, c_void_p

from exec_wrapper.adapters.errors import StartFailed

_LIBRARY = "libcrypto.so.3"
_SODIUM = "libsodium.so.23"
"""Up to version 1.0.18, which checks the same equation as OpenSSL. Test a later one before you allow it."""
_SIGNATURE_BYTES = 64
_ED25519 = 1087
"""`EVP_PKEY_ED25519`."""
_FUNCTIONS = {
    "EVP_PKEY_new_raw_public_key": (c_void_p, [c_int, c_void_p, c_char_p, c_size_t]),
    "EVP_MD_CTX_new": (c_void_p, []),
    "EVP_MD_CTX_copy_ex": (c_int, [c_void_p] * 2),
    "EVP_MD_CTX_free": (None, [c_void_p]),
    "EVP_DigestVerifyInit": (c_int, [c_void_p] * 5),
    "EVP_DigestVerify": (c_int, [c_void_p, c_char_p, c_size_t, c_char_p, c_size_t]),
    "ERR_clear_error": (None, []),
}


def signature_check(public_keys: Sequence[str]) -> Callable[[bytes, bytes], bool]:
    """Return a function that tells whether data has a signature by one of the keys, which are in hexadecimal.

    Raises:
        StartFailed: a key is invalid.
    """
    if not public_keys:
        return lambda _data, _signature: False
    openssl = ctypes.CDLL(_LIBRARY)
    for name, (result, arguments) in _FUNCTIONS.items():
        function = getattr(openssl, name)
        function.restype, function.argtypes = result, arguments
    raw_keys = [bytes.fromhex(key) for key in public_keys]
    keys = [openssl.EVP_PKEY_new_raw_public_key(_ED25519, None, raw, len(raw)) for raw in raw_keys]
    if not all(keys):
        raise StartFailed("the image lists an invalid public key of the gateway; rebuild it")
    templates = []  # Copying one is cheaper than looking up the algorithm again.
    for key in keys:
        templates.append(template := openssl.EVP_MD_CTX_new())
        if not template or openssl.EVP_DigestVerifyInit(template, None, None, None, key) != 1:
            raise MemoryError("OpenSSL cannot start to verify a signature")

    def is_signed_by(template: int, data: bytes, signature: bytes) -> bool:
        context = openssl.EVP_MD_CTX_new()
        try:
            if not context or openssl.EVP_MD_CTX_copy_ex(context, template) != 1:
                raise MemoryError("OpenSSL cannot start to verify a signature")
            return bool(openssl.EVP_DigestVerify(context, signature, len(signature), data, len(data)) == 1)
        finally:
            openssl.EVP_MD_CTX_free(context)
            openssl.ERR_clear_error()  # The module `ssl` would take a leftover error for its own.

    is_accepted_by_sodium = _sodium_check(raw_keys)

    def is_signed(data: bytes, signature: bytes) -> bool:
        data, signature = bytes(data), bytes(signature)
        return is_accepted_by_sodium(data, signature) or any(is_signed_by(one, data, signature) for one in templates)

    return is_signed


def _sodium_check(keys: Sequence[bytes]) -> Callable[[bytes, bytes], bool]:
    """Like `signature_check`, for keys of 32 bytes. Without the library, the function accepts nothing."""
    try:
        sodium = ctypes.CDLL(_SODIUM)
    except OSError:
        return lambda _data, _signature: False
    if sodium.sodium_init() < 0:
        return lambda _data, _signature: False
    verify = sodium.crypto_sign_ed25519_verify_detached
    verify.restype, verify.argtypes = c_int, [c_char_p, c_char_p, c_ulonglong, c_char_p]
    return lambda data, signature: (
        len(signature) == _SIGNATURE_BYTES and any(verify(signature, data, len(data), key) == 0 for key in keys)
    )
