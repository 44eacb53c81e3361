"""Detectors: find failures, and report them to the ``recovery`` topic.

``headwater detect`` runs one instance; several share the work, and one of them reports each
failure.
"""

from headwater.fleet.records import FailureEvent, FailureType, Severity

from .detector import Detector, Finding
from .service import DetectionService

__all__ = ["DetectionService", "Detector", "FailureEvent", "FailureType", "Finding", "Severity"]
