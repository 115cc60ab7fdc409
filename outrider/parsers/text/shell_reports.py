"""Read a shell's report that a signal has ended its command, in the language of its locale.

Sources: bash's `jobs.c`; the translations of strsignal(3) in glibc 2.36 and of bash 5.2. For the
other reports: the launchers of PyTorch and DeepSpeed, Ray Tune, SGLang, OpenBLAS, Ignite and wandb.
"""

import re
from signal import Signals
from typing import Final

from outrider.parsers.text.prefixes import visible_text

_NAMES: Final = {
    Signals.SIGKILL: (
        *("Killed", "Getötet", "Processus arrêté", "Terminado (killed)", "Ucciso", "Morto"),
        *("Убито", "Unicestwiony", "強制終了", "強制結束", "已杀死", "죽었음"),
    ),
    Signals.SIGSEGV: (
        *("Segmentation fault", "Speicherzugriffsfehler", "Erreur de segmentation"),
        *("Violación de segmento", "Errore di segmentazione", "Falha de segmentação"),
        *("Ошибка сегментирования", "Naruszenie ochrony pamięci", "段错误", "程式記憶體區段錯誤"),
        "세그멘테이션 오류",
    ),
    Signals.SIGABRT: (
        *("Aborted", "Abgebrochen", "Abandon", "Abortado", "Annullato", "Аварийный останов"),
        *("Przerwane", "中止", "已放弃", "중지됨"),
    ),
    Signals.SIGHUP: ("Hangup",),
    Signals.SIGILL: ("Illegal instruction",),
    Signals.SIGBUS: ("Bus error",),
    Signals.SIGFPE: ("Floating point exception",),
    Signals.SIGTRAP: ("Trace/breakpoint trap",),
    Signals.SIGSYS: ("Bad system call",),
    Signals.SIGXCPU: ("CPU time limit exceeded",),
    Signals.SIGXFSZ: ("File size limit exceeded",),
    Signals.SIGALRM: ("Alarm clock",),
    Signals.SIGUSR1: ("User defined signal 1",),
    Signals.SIGUSR2: ("User defined signal 2",),
}
_SIGNALS: Final = {name: number for number, names in _NAMES.items() for name in names}
_NAME: Final = "|".join(map(re.escape, _SIGNALS))
#: The note `(core dumped)` is translated too; Chinese has parentheses of full width.
_CORE: Final = r"(?P<core> *[(\uff08][^()]{3,40}[)\uff09])?"
#: A terminal shows the name alone, which may follow a progress bar or be marked up in a paste.
_ALONE: Final = re.compile(rf"(?:^|\] ?)[*_`]{{0,3}}(?P<name>{_NAME}){_CORE}[*_`]{{0,3}}$")
#: `run.sh: line 3: 71 NAME COMMAND`, `[1]+  NAME  COMMAND`. Bash pads the name to 24 columns, so
#: no blank follows a name of that length.
_WITH_COMMAND: Final = re.compile(
    rf"(?:\d[:\uff1a] +\d{{1,9}}|^\[\d{{1,3}}\][+-]? +(?:\d{{1,9}})?) +(?P<name>{_NAME})"
    r"(?: |$|(?<=[A-Z][a-z ]{23}))"
)
#: GNU time and PyCharm give the signal's number.
_BY_NUMBER: Final = re.compile(r"(?:Command terminated|\d \(interrupted) by signal (\d{1,2})\b")
_NUMBERS: Final = {number.value: number for number in _NAMES}
_ZSH_REPORT: Final = re.compile(r"(?:zsh:|\[\d{1,3}\][ +-]+\d{1,9}) ([a-z ]{5,30}?)(?:  | \(core)")
_ZSH_NAMES: Final = {name.lower(): number for name, number in _SIGNALS.items()} | {
    "abort": Signals.SIGABRT,
    "illegal hardware instruction": Signals.SIGILL,
}
#: Other reports that a command did not end well. They do not say why.
_BAD_EXIT: Final = re.compile(
    r"(?i:(?:^|(?:exited|finished|terminated|ended|completed) with (?:non-zero )?)"
    r"(?:(?:exit|return)[ _]?(?:code|status)|(?<= )(?:code|status))[:= ]{1,3}-?(?!200\b)[1-9])"
    r"|(?:^|\] ?|\d: (?: *\d{1,9} )?)(?:Terminated|Trace/breakpoint trap|Bad system call)(?:$|  )"
    r"|(?:terminated|killed) by signal \d|[Kk]ernel (?:appears to have )?died"
    r"|process to finish\.{3} \(failed [1-9]|\*{3} SIG(?:ABRT|BUS|ILL) received|Abort trap: 6"
    r"|(?:^|\]: )(?:Killed: 9$|SystemExit: [1-9]|ExceptionGroup: )"
    r"|Trial \S{1,200} errored after|Watchdog timeout \(self\.|BLAS : Program is Terminated"
    r"|(?:^|\] )Killing subprocess \d{1,9}$|Engine run is terminating due to exception"
    r"|\] Terminating process \d{1,9} via signal |Unable to shutdown process \d"
    r"|(?i:worker|process|job)(?: \d{1,9})? (?:has )?(?:crashed|died)"
    r"|[Tt]raining (?:crashed|\w{4,9} (?:unexpectedly|abnormally|prematurely|with (?:error|fail)))"
)
_LINE_CHARS_MAX: Final = 1000


def fatal_signal(line: str) -> Signals | None:
    """Return the signal that a shell reports in a line, or None."""
    text = visible_text(line).strip()
    if match := _WITH_COMMAND.search(text[:_LINE_CHARS_MAX]):
        return _SIGNALS[match["name"]]
    if match := _BY_NUMBER.search(text[-_LINE_CHARS_MAX:]):
        return _NUMBERS.get(int(match[1]))
    if match := _ZSH_REPORT.match(text):
        return _ZSH_NAMES.get(match[1])
    if match := _ALONE.search(text[-_LINE_CHARS_MAX:]):
        signal = _SIGNALS[match["name"]]
        # Programs print the words for `Aborted` too, when their user cancels something.
        return signal if signal != Signals.SIGABRT or match["core"] else None
    return None


def reports_bad_exit(line: str) -> bool:
    """Return whether a line reports an exit status other than 0, or an end by force."""
    return _BAD_EXIT.search(visible_text(line).strip()[-_LINE_CHARS_MAX:]) is not None
