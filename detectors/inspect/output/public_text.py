"""Reduce the lines and frames of a log to what is known to be public.

A term is printed only if it is in the vocabulary, has a form that can hold no name, or is a number
with a known label or unit. A private name may happen to be an ordinary word, so even known words
are left out in the places of values, and if the log uses them as the name of a host or a user.
"""

import re
import sys
from collections.abc import Iterable
from typing import Final

from detectors.inspect.output.vocabulary import SOURCE_FILE, vocabulary
from outrider.parsers.text.prefixes import origin, visible_text
from outrider.parsers.training.tracebacks import TracebackFrame

HIDDEN: Final = "<..>"
#: Stands for what is left out, until the line is complete.
_GAP: Final = "\0"
_TERM: Final = re.compile(r"""[^\s()\[\]<>,;:'"`=|*!?]*[^\s()\[\]<>,;:'"`=|*!?.]""")
_NUMBER: Final = re.compile(r"-?\d{1,12}(?:\.\d{1,6})?%?|0x[0-9a-f]{1,8}")
_PUBLIC_FORM: Final = re.compile(
    r"(?:rank|default)\d{1,6}|mlx5_\d{1,2}|\d{1,6}(?:x\d{1,6})+|\d{1,9}(?:\.\d{1,3})?(?:m?s|[kmg]i?b)"
    r"|\d{1,7}/\d{1,7}|-+|\+|(?:cuda_error|(?:cu|hip|roc)[a-z]{2,8}_status)(?:_[a-z]{2,14}){1,6}"
    r"|(?:dcgm_fi|dcgm_exp|node_infiniband)(?:_[a-z]{2,14}){1,8}"
)
_EXCEPTION: Final = re.compile(r"(?:[a-z_]\w*\.)+[A-Z]\w*(?:Error|Exception|Warning)")
#: Too short to identify anything, unless it is part of an address or a time.
_SMALL_NUMBER: Final = re.compile(r"(?<![\w.:])-?\d\d?(?![\w%]|[.:]\w)")
_XID_ADDRESS: Final = re.compile(r"(?<=Xid) \([^()]{1,40}\):")
#: NCCL and its plug-ins name their own source file.
_NCCL_SOURCE: Final = re.compile(
    r"(?<!\S)((?:[a-z_]+/){0,2}\w+)\.(?:cc|h|c|cpp):\d+(?= NCCL WARN )"
)
_SHAPE: Final = re.compile(r"(?:Size\(|(?:shape|size) )'?[\[(]-?\d{1,7}(?:, -?\d{1,7})*[\])]")

#: Where a command line, a list of overrides or a table of settings begins.
_COMMAND: Final = re.compile(
    r"""(?ix)
    [\[(]\s*\\?[bu]?['"][^'"]*['"]\s*[,\]]        # a list of texts
    | \{
    | \b(?:command|cmd|cmdline|argv|args|arguments|overrides?|running|executing|launching)
      (?:\ line)?(?:\ was|\ is)?\s*(?:[:=]|\\?['"`\[(])
    | (?<![\w.-])(?:\S*/)?(?:python[\d.]*|torchrun|deepspeed|accelerate|mpirun|mpiexec|srun|sbatch
      |bash|sh|ssh|sudo|docker|[\w.-]+\.(?:py|sh))\ +(?=\S*[-+=./])
    | (?<![\w.-])[\w./-]+\.(?:py|sh)\ +(?=\w)(?!FAILED)
    | ['"`]--?[a-z]
    | (?P<inside>(?<![\w)\]>-])--?[a-z] | (?<!\S)\+{1,2}\ ?[a-z] | ['"],\ ?['"])
    """
)
#: A shell reports how a command has ended, and then prints it.
_SHELL_REPORT: Final = re.compile(
    r"(?:: +\d+ |\[\d+\][+-]? +(?:\d+ )?)(?:Killed|Terminated|Aborted|Hangup|Exit \d+"
    r"|Segmentation fault|Bus error|Illegal instruction|Floating point exception)"
    r"(?: +\(core dumped\))? +"
)
#: What is reported after a command. Only these very words and the number are taken.
_OUTCOME: Final = re.compile(
    r"(?:exits with return code =|returned non-zero exit status|(?:failed with )?exit code:?)"
    r" -?\d{1,3}\b|died with <Signals\.SIG[A-Z]{3,6}: \d{1,2}>|timed out after \d{1,7} seconds"
)
_QUOTED: Final = re.compile(r"""(?<!\w)[bu]?(['"`])(.*?)(?:\1(?!\w)|$)""")
_ASSIGNMENT: Final = re.compile(
    r"(?<![\w.+~/@-])([\w.+~/@-]+)(?:\(ms\))? ?=(?!=) ?(\[[^\]]*\]?|[^\s,)]*)"
)
_ASSIGNMENTS: Final = re.compile(rf"{_ASSIGNMENT.pattern}(?:[ ,]+{_ASSIGNMENT.pattern})*")
_LINK: Final = re.compile(r"""[^\s'"(]*(?:://|@|\\)\S*""")

#: Where a log shows the name of a user or of a machine.
_NAME: Final = re.compile(
    r"/(?:home|[Uu]sers?)/([\w.-]{2,40})/|\b([\w.-]{2,40})@([\w.-]{2,63})"
    r"|srun: error: ([\w.-]{2,63}): task|host(?:name)? *[:=] ?([\w.-]{2,63})"
    r"|(?:\*\*\* (?:JOB|STEP) \S+ ON|Node failure on) ([\w.-]{2,63})"
    r"|\(([\w.-]{2,63}), \d{2,5}\)"
)
_FUNCTION: Final = re.compile(r"[\w<>.:~]{1,120}")
#: A folder, file, class or function in a path or a qualified name.
_CODE_NAME: Final = re.compile(r"[^/.:<>~]+")
_STANDARD_MODULE: Final = re.compile(r"/[Ll]ib/python[\d.]+/((\w+)[\w/]*\.py)$")


class PublicText:
    """Filters the lines of one input.

    Args:
        lines: lines of the input, in which names of users and machines are looked for.
        hosts: further names of machines.
    """

    def __init__(self, lines: Iterable[str] = (), hosts: Iterable[str] = ()) -> None:
        self._known = vocabulary()
        names = set(hosts)
        for line in lines:
            names.update(name for found in _NAME.findall(line) for name in found)
            names.add(origin(line).node or "")
        self._names = {part for name in names for part in (name, name.partition(".")[0])}
        secret = "|".join(sorted(self._known.secret_names))
        self._secret = re.compile(
            rf"(?i)(?:{secret})(?![a-z]*(?:error|exception|warning))\w*['\"]?"
            r"(?: ?[:=]| (?=['\"`]))|\b(?:pass(?:word|wd|phrase)|secret|bearer|user(?:name)?) "
            r"|\b(?:token|key) (?:is|was) "
        )

    def line(self, text: str) -> str:
        """Return a line with `HIDDEN` in place of all that is not known to be public."""
        text, outcome = self._without_values(visible_text(text).replace(_GAP, " "))
        kept = [match.span() for match in _SHAPE.finditer(text)]
        kept += [found.span() for found in _NCCL_SOURCE.finditer(text) if self._is_code(found[1])]
        text = self._known_terms(text, kept)
        text = re.sub(rf"{_GAP}(?:[\s:,.]*{_GAP})+", _GAP, text)
        return " ".join(f"{text} {outcome}".split()).replace(_GAP, HIDDEN)

    def _without_values(self, text: str) -> tuple[str, str]:
        """Return a line up to a command or a secret, without values; and how that command ended."""
        ends = [
            found.end() for form in (_SHELL_REPORT, self._secret) if (found := form.search(text))
        ]
        if command := _COMMAND.search(text):
            # The words before an option may be the program and its first arguments.
            start = command.start()
            ends.append(text.rfind(": ", 0, start) + 1 if command["inside"] else start)
        outcome = ""
        if ends:
            outcome = "".join(_OUTCOME.findall(text, min(ends))[-1:])
            text = f"{text[: min(ends)]} {_GAP}"
        text = _LINK.sub(_GAP, _XID_ADDRESS.sub("", text))
        text = _QUOTED.sub(self._quoted, text)
        return _ASSIGNMENTS.sub(self._assignments, text), outcome

    def _quoted(self, match: re.Match[str]) -> str:
        """Keep a quotation only as a whole."""
        terms = match[2].split(" ")
        is_shape = _SHAPE.fullmatch(f"shape {match[2]}")
        return match[0] if is_shape or all(map(self._is_public, terms)) else _GAP

    def _assignments(self, match: re.Match[str]) -> str:
        """Keep the fields of a library's message, and no list with a setting of a program."""
        are_fields = all(
            key.lower() in self._known.fields and (key == "OpType" or _NUMBER.fullmatch(value))
            for key, value in _ASSIGNMENT.findall(match[0])
        )
        return match[0] if are_fields else _GAP

    def _known_terms(self, text: str, kept: list[tuple[int, int]]) -> str:
        terms = list(_TERM.finditer(text))
        words = ["", *(term[0].lower() for term in terms), ""]
        shown = []
        for index, term in enumerate(terms):
            before, after = words[index], words[index + 2]
            if any(start <= term.start() < end for start, end in kept):
                shown.append(term[0])
            elif _NUMBER.fullmatch(term[0]):
                is_line = SOURCE_FILE.fullmatch(before.rpartition("/")[2]) and shown[-1] != _GAP
                is_label = before in self._known.number_labels
                is_known = is_line or (is_label and shown[-1] != _GAP) or after in self._known.units
                is_small = _SMALL_NUMBER.match(text, term.start())
                shown.append(term[0] if is_known or is_small else _GAP)
            else:
                shown.append(self._term(term[0]))
        return _joined(text, terms, shown)

    def _term(self, term: str) -> str:
        if self._is_public(term):
            return term
        file = term.rpartition("/")[2]
        return file if SOURCE_FILE.fullmatch(file) and self._is_public(file) else _GAP

    def _is_public(self, term: str) -> bool:
        if term in self._names:
            return False
        lower = term.lower()
        if lower in self._known.words or _PUBLIC_FORM.fullmatch(lower):
            return True
        package = lower.partition(".")[0]
        is_library = package in self._known.packages or package in sys.stdlib_module_names
        is_qualified = package == "torch" or (is_library and bool(_EXCEPTION.fullmatch(term)))
        return is_qualified and self._is_code(term)

    def _is_code(self, name: str) -> bool:
        """Return whether all parts of a path or a qualified name are public."""
        return self._code(name) == name

    def _code(self, name: str) -> str:
        """Hide the unknown parts of a path or a qualified name: a library may be patched."""

        def shown(part: re.Match[str]) -> str:
            word = part[0].lower().strip("_")
            lists = (self._known.words, self._known.code_names, sys.stdlib_module_names)
            is_known = part[0] not in self._names and any(word in names for names in lists)
            return part[0] if is_known else HIDDEN

        return _CODE_NAME.sub(shown, name)

    def frame(self, frame: TracebackFrame) -> str:
        """Return the public parts of a frame in a public library, or else only its line."""
        name = frame.path.rpartition("/")[2]
        standard = _STANDARD_MODULE.search(frame.path)
        if name.partition(".")[0].lower() in self._known.libraries and ".so" in name:
            file = f"{name.partition('.')[0]}.so"
        elif frame.package.lower() in self._known.packages:
            file = self._code(frame.path.rpartition("-packages/")[2].rpartition(".egg/")[2])
        elif standard and standard[2] in sys.stdlib_module_names:
            file = self._code(standard[1])
        else:
            file = "<own code>" if frame.is_own else "<other library>"
            return f"{file}:{frame.line}" if frame.line else file
        location = f"{file}:{frame.line}" if frame.line else file
        function = _FUNCTION.match(frame.function)
        return f"{location} in {self._code(function[0])}" if function else location


def _joined(text: str, terms: list[re.Match[str]], shown: list[str]) -> str:
    """Return a text with its terms replaced.

    Where a part of an unbroken string is unknown, a plain word in it may be a piece of a password.
    """
    marked = []
    end = 0
    for term, replacement in zip(terms, shown, strict=True):
        marked += [text[end : term.start()], replacement]
        end = term.end()
    marked.append(text[end:])

    def whole(match: re.Match[str]) -> str:
        if _GAP not in match[0]:
            return match[0]
        technical = [
            term for term in re.findall(r"[\w./]+(?::\d+)?", match[0]) if _is_technical(term)
        ]
        ending = match[0][-1] if match[0][-1] in ":,." else ""
        return (" ".join(technical) or _GAP) + ending

    return re.sub(r"\S+", whole, "".join(marked))


def _is_technical(term: str) -> bool:
    """Return whether a public term is too specific to be part of a name by chance."""
    name = term.partition(":")[0].rpartition("/")[2]
    return bool(
        SOURCE_FILE.fullmatch(name) or re.fullmatch(r"rank\d+|\w+(?:Error|Exception)", name)
    )
