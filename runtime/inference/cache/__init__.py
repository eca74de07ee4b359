"""The result cache: answers to earlier inputs, for equal or similar ones."""

from __future__ import annotations

from drlctl.runtime.inference.cache.key import Question, make_question
from drlctl.runtime.inference.cache.results import CacheConfig, ResultCache
from drlctl.runtime.inference.fingerprint import Fingerprint, Sketcher

__all__ = ["CacheConfig", "Fingerprint", "Question", "ResultCache", "Sketcher", "make_question"]
