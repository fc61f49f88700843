"""Turns the bytes of a file that a person wrote into text."""


def decode_text(content: bytes) -> str:
    """Remove a byte order mark, and replace invalid UTF-8 with U+FFFD."""
    return content.decode("utf-8-sig", errors="replace")
