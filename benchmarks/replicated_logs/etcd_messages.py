"""The protobuf encoding of the only request that the benchmark sends to etcd. Does no I/O.

Generated code would require etcd's `.proto` files and a compiler, for a message with two byte fields.

Source: etcd 3.4, `rpc.proto`: `message PutRequest { bytes key = 1; bytes value = 2; … }`; protobuf's encoding guide.
"""

PUT = "/etcdserverpb.KV/Put"
_KEY_TAG = b"\x0a"
_VALUE_TAG = b"\x12"


def put_request(key: bytes, value: bytes) -> bytes:
    """Return an encoded `PutRequest`."""
    return _KEY_TAG + varint(len(key)) + key + _VALUE_TAG + varint(len(value)) + value


def varint(number: int) -> bytes:
    """Return a base-128 varint."""
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)
