#!/usr/bin/env python3
"""Decrypts a value from etcd using only Vault or OpenBao, without vault-kms-proxy or kube-apiserver.

    etcdctl get --write-out=json /registry/secrets/default/example | ./decrypt.py >example.pb

The output is the object as kube-apiserver serialized it: protobuf for built-in resources, and JSON for
custom resources. docs/reference/ciphertext-formats.md specifies every step.

Requires the `cryptography` package. Reads VAULT_ADDR and VAULT_TOKEN, and optionally VAULT_CACERT and
VAULT_NAMESPACE. The token needs `update` on MOUNT/decrypt/KEY.
"""

import argparse
import base64
import json
import os
import ssl
import sys
import urllib.error
import urllib.parse
import urllib.request
import zlib

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF, HKDFExpand

# In the `local2` format, this marker precedes the local key (see `unwrap`).
LOCAL_KEY_MARKER = b"vkp local key 2\n"
SINGLE_USE_KEY_LABEL = b"vault-kms-proxy/local-key/v1/message"

# Field numbers in kube-apiserver's EncryptedObject message.
ENCRYPTED_DATA = 1
ENCRYPTED_DEK_SOURCE = 3
ENCRYPTED_DEK_SOURCE_TYPE = 5

# If the ENCRYPTED_DEK_SOURCE_TYPE field has this value, the ENCRYPTED_DEK_SOURCE field holds a
# secret seed, from which the data encryption key (DEK) is derived.
SEED = 1

# Kubernetes 1.38 and later can put an object into a compression frame before they encrypt it.
FRAME_MARKER = b"\0k8s"
FRAME_HEADER_LENGTH = 9
STORED = 0
DEFLATE = 1


def transit_decrypt(mount, transit_key, ciphertext):
    """Asks Vault to decrypt a ciphertext of the form vault:vN:PAYLOAD."""
    address = os.environ["VAULT_ADDR"].rstrip("/")
    request = urllib.request.Request(
        f"{address}/v1/{mount}/decrypt/{urllib.parse.quote(transit_key, safe='')}",
        data=json.dumps({"ciphertext": ciphertext}).encode(),
        headers={
            "X-Vault-Token": os.environ["VAULT_TOKEN"],
            "X-Vault-Namespace": os.environ.get("VAULT_NAMESPACE", ""),
        },
    )
    context = ssl.create_default_context(cafile=os.environ.get("VAULT_CACERT"))
    # Python 3.13 rejects certificates that Vault's own client accepts, such as a CA certificate
    # that has no Subject Key Identifier extension.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    with urllib.request.urlopen(request, context=context, timeout=30) as response:
        return base64.b64decode(json.load(response)["data"]["plaintext"])


def unwrap(ciphertext, mount, transit_key):
    """Decrypts what the plugin returned to kube-apiserver: a DEK, or the seed for deriving one."""
    name, version, *rest = ciphertext.decode().split(":")
    if len(rest) == 1:
        return transit_decrypt(mount, transit_key or name, f"vault:{version}:{rest[0]}")

    # With outage protection, the daemon encrypts the DEK with a local key instead of calling Vault.
    # The ciphertext includes the local key, wrapped by the Transit key.
    format_name, wrapped_local_key, _fingerprint, encoded_payload = rest
    if format_name != "local2":
        raise ValueError("the DEK has an unknown format")
    marked_key = transit_decrypt(mount, transit_key or name, f"vault:{version}:{wrapped_local_key}")
    local_key = marked_key[len(LOCAL_KEY_MARKER) :]

    header = ciphertext[: -len(encoded_payload)]
    payload = base64.b64decode(encoded_payload)
    # Each ciphertext has its own derived key, so a zero nonce is safe.
    single_use_key = HKDF(SHA256(), 32, salt=payload[:32], info=SINGLE_USE_KEY_LABEL).derive(local_key)
    return AESGCM(single_use_key).decrypt(bytes(12), payload[32:], header)


def read_varint(data, position):
    """Returns a protobuf varint, and the position after it."""
    value = 0
    shift = 0
    while True:
        byte = data[position]
        position += 1
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return value, position


def read_fields(data):
    """Returns the fields of a protobuf message that has only varints and length-delimited fields."""
    fields = {}
    position = 0
    while position < len(data):
        tag, position = read_varint(data, position)
        value, position = read_varint(data, position)
        is_length_delimited = tag & 7 == 2
        if is_length_delimited:
            end = position + value
            value = data[position:end]
            position = end
        fields[tag >> 3] = value
    return fields


def decrypt(etcd_key, value, mount, transit_key):
    """Decrypts an etcd value, using its etcd key as the associated data."""
    if not value.startswith((b"k8s:enc:kms:v1:", b"k8s:enc:kms:v2:")):
        raise ValueError("this value was not encrypted by a KMS provider")
    _, _, _, api_version, _provider, body = value.split(b":", 5)

    if api_version == b"v1":
        end = 2 + int.from_bytes(body[:2], "big")
        dek = unwrap(body[2:end], mount, transit_key)
        data = body[end:]
    else:
        fields = read_fields(body)
        dek = unwrap(fields[ENCRYPTED_DEK_SOURCE], mount, transit_key)
        data = fields[ENCRYPTED_DATA]
        if fields.get(ENCRYPTED_DEK_SOURCE_TYPE) == SEED:
            dek = HKDFExpand(SHA256(), 32, info=data[:32]).derive(dek)
            data = data[32:]
    return AESGCM(dek).decrypt(data[:12], data[12:], etcd_key)


def decompress(plaintext):
    """Returns the object in a compression frame, or the plaintext itself if it is not a frame."""
    if not plaintext.startswith(FRAME_MARKER):
        return plaintext
    # AES-GCM has authenticated the frame, so its checksum adds nothing.
    algorithm = plaintext[len(FRAME_MARKER)]
    if algorithm == STORED:
        return plaintext[FRAME_HEADER_LENGTH:]
    if algorithm != DEFLATE:
        raise ValueError(f"the object is compressed with the unknown algorithm {algorithm}")
    _length, start = read_varint(plaintext, FRAME_HEADER_LENGTH)
    return zlib.decompress(plaintext[start:], wbits=-zlib.MAX_WBITS)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--mount", default="kms", help="the path of the Transit mount (default: kms)")
    parser.add_argument("--key", help="the name of the Transit key (default: the name in the ciphertext)")
    options = parser.parse_args()
    if not os.environ.get("VAULT_ADDR") or not os.environ.get("VAULT_TOKEN"):
        parser.error("set VAULT_ADDR and VAULT_TOKEN")

    try:
        entries = json.load(sys.stdin).get("kvs", [])
        if len(entries) != 1:
            raise ValueError(f"the input has {len(entries)} etcd keys instead of one")
        etcd_key = base64.b64decode(entries[0]["key"])
        value = base64.b64decode(entries[0]["value"])
        plaintext = decrypt(etcd_key, value, options.mount, options.key)
        sys.stdout.buffer.write(decompress(plaintext))
    except urllib.error.HTTPError as error:
        sys.exit(f"error: Vault responded with {error.code}: {error.read().decode().strip()}")
    except InvalidTag:
        sys.exit("error: the value is damaged, does not use AES-GCM, or was copied from another etcd key")
    except (LookupError, TypeError, zlib.error):
        sys.exit("error: the value is damaged")
    except (OSError, ValueError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
