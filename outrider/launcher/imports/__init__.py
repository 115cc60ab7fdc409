"""Keep a restarted rank from importing its libraries again.

A rank records which installed modules it imports (`recorder`). Its standby repeats these imports
(`replay`). When the standby becomes a rank, it runs all of the project's own code, and checks at
each import that the conditions are the same again (`preloaded`).

Standard library only, because a script inherits all that is loaded here.
"""
