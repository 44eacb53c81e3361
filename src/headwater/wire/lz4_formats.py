"""LZ4 frames and blocks: by the package lz4, or by cramjam on Python 3.15, where lz4 has no build.

Each reads what the other wrote. Broken data raises ValueError.
"""

from __future__ import annotations

try:
    import lz4.block
    import lz4.frame
except ImportError:
    import cramjam

    _HAS_LZ4 = False
else:
    _HAS_LZ4 = True


def compress_frame(data: bytes) -> bytes:
    """A frame with a checksum of its content."""
    if not _HAS_LZ4:
        stream = cramjam.lz4.Compressor(level=0, content_checksum=True)
        stream.compress(data)
        return bytes(stream.finish())
    frame: bytes = lz4.frame.compress(data, content_checksum=True)
    return frame


def decompress_frame(frame: bytes, limit_bytes: int) -> tuple[bytes, bool, bytes | None]:
    """Up to ``limit_bytes`` of the content, whether the frame has ended, and what follows it."""
    if not _HAS_LZ4:
        content = bytearray(limit_bytes)
        try:
            del content[cramjam.lz4.decompress_into(frame, content) :]
        except cramjam.DecompressionError as error:
            if "whole buffer" not in str(error):
                raise ValueError(str(error)) from error
            return bytes(content), False, None
        return bytes(content), True, frame[_frame_bytes(frame) :]
    stream = lz4.frame.LZ4FrameDecompressor()
    try:
        return stream.decompress(frame, max_length=limit_bytes), stream.eof, stream.unused_data
    except RuntimeError as error:
        if "allocation_failed" in str(error):
            raise MemoryError(str(error)) from error  # the data may be good
        raise ValueError(str(error)) from error


def _frame_bytes(frame: bytes) -> int:
    """The length of a valid frame; cramjam reads on into the next one."""
    block_checksums, content_size, content_checksum = (frame[4] >> bit & 1 for bit in (4, 3, 2))
    at = 7 + 8 * content_size
    while size := int.from_bytes(frame[at : at + 4], "little"):
        at += 4 + (size & 0x7FFFFFFF) + 4 * block_checksums
    return at + 4 + 4 * content_checksum


def compress_block(data: bytes) -> bytes:
    """A block without its size."""
    compress = lz4.block.compress if _HAS_LZ4 else cramjam.lz4.compress_block
    return bytes(compress(data, store_size=False))


def decompress_block(block: bytes, limit_bytes: int) -> bytes:
    """The content of a block, if it has at most ``limit_bytes``."""
    broken = lz4.block.LZ4BlockError if _HAS_LZ4 else cramjam.DecompressionError
    try:
        if _HAS_LZ4:
            return bytes(lz4.block.decompress(block, uncompressed_size=limit_bytes))
        return bytes(cramjam.lz4.decompress_block(block, output_len=limit_bytes))
    except broken as error:
        raise ValueError(str(error)) from error
