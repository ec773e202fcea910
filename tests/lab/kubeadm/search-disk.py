"""Prints the first file that contains a secret: as it is, in hex or in base64.

Usage: search-disk.py SECRET_FILE DIRECTORY
"""

import base64
import os
import sys
from pathlib import Path

secret = Path(sys.argv[1]).read_bytes()
encodings = [secret, secret.hex().encode(), base64.b64encode(secret).rstrip(b"=")]

for directory, _, names in os.walk(sys.argv[2]):
    for name in names:
        path = Path(directory, name)
        if path.is_symlink() or not path.is_file():
            continue
        content = path.read_bytes()
        if any(encoding in content for encoding in encodings):
            print(path)
            sys.exit()
