"""Analysis of training logs; `analysis.py` describes the order in which causes are searched."""
