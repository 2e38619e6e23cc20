"""Reads the source of `AsyncBazaar`, and prints that of `Bazaar`.

The methods are written out in both classes, so that editors and type checkers see their real signatures.
"""

import re
import sys

REPLACEMENTS = [
    (r"\A.*", "# Generated from async_client.py by scripts/build/client-types. Do not edit."),
    (r"\b(async|await) ", ""),
    (r"__a(enter|exit)__", r"__\1__"),
    (r"class AsyncBazaar", "class Bazaar"),
    (r"(AsyncGenerator\[.*, None)\]", r"\1, None]"),
    (r"Async(Generator|Iterator|Transport)", r"\1"),
    (r"_async_transport", "_transport"),
    # Only the client for asyncio requires a key.
    (r"(\*,\s+key: str),", r"\1 = NEW_KEY,"),
]

source = sys.stdin.read()
for pattern, replacement in REPLACEMENTS:
    source = re.sub(pattern, replacement, source)
sys.stdout.write(source)
