"""The frame filter: skips unchanged frames of a stream."""

from __future__ import annotations

from drlctl.runtime.inference.filter.stream import FilterConfig, FilterResult, StreamFilter

__all__ = ["FilterConfig", "FilterResult", "StreamFilter"]
