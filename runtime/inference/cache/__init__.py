"""The result cache: answers to earlier inputs, for equal or similar ones."""

from __future__ import annotations

from drlctl.runtime.inference.cache.fingerprint import Fingerprint, Sketcher, fingerprint
from drlctl.runtime.inference.cache.key import Question, question_of
from drlctl.runtime.inference.cache.lru import CacheCounters
from drlctl.runtime.inference.cache.results import CacheConfig, Hit, ResultCache

__all__ = [
    "CacheConfig",
    "CacheCounters",
    "Fingerprint",
    "Hit",
    "Question",
    "ResultCache",
    "Sketcher",
    "fingerprint",
    "question_of",
]
