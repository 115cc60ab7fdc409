"""Analysis of training logs; `analysis.py` describes the order in which causes are searched."""

from detectors.inspect.train_log.outcomes import analyze

__all__ = ["analyze"]
