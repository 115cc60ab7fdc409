"""Keep a restarted rank from importing its libraries again.

A rank records which installed modules it imports, and under which conditions (`recorder`). A warm
process repeats these imports (`replay`). A rank that is forked from it runs all of the project's
own code, and checks at each import that the conditions are the same again (`warm_modules`).

Standard library only, because a rank inherits all that is loaded here.
"""
