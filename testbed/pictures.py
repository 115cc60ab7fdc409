"""Make the manual's pictures from the demo: `make pictures`. It needs Chromium and its driver."""

import base64
import os
import pty
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final

from selenium import webdriver
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait

from drills.harness.processes import OUTRIDER
from testbed.console_site import CHROMIUM_FLAGS

WIDTH: Final = 1280
HEIGHT_MAX: Final = 1250
#: How long the demo may take to break a job and bring it back, seconds.
WAIT_SECONDS: Final = 240.0
#: How long a page is given for its requests and its charts, seconds.
DRAW_SECONDS: Final = 4.0
#: Run in the page: a resolved incident with a restart.
_FIND_RESTART: Final = """
const done = arguments[0];
const { token } = JSON.parse(localStorage.getItem("outrider-login"));
fetch("/console/api/incidents", { headers: { Authorization: `Bearer ${token}` } })
  .then((answer) => answer.json())
  .then((all) => done(all.find((incident) => incident.state === "resolved" && incident.restarts
    && incident.subject.node && Date.now() - Date.parse(incident.opened) < 3600e3) || null));
"""


def main(folder: Path) -> None:
    """Write the pictures into a folder."""
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium") or ""
    for flag in CHROMIUM_FLAGS:
        options.add_argument(flag)
    service = webdriver.ChromeService(executable_path=shutil.which("chromedriver"))
    screen, terminal = pty.openpty()  # only a terminal is shown the address with the token
    with (
        subprocess.Popen([*OUTRIDER, "up", "--demo"], stdout=terminal) as demo,
        open(screen, errors="replace") as output,
        webdriver.Chrome(options=options, service=service) as browser,
    ):
        try:
            os.close(terminal)
            found = (re.search(r"console: ([^\s\x1b]+)", line) for line in output)
            browser.get(next(filter(None, found))[1])
            _take_all(browser, folder)
        finally:
            demo.terminate()
            demo.wait()


def _take_all(browser: Any, folder: Path) -> None:
    size = {"width": WIDTH, "height": 900, "deviceScaleFactor": 1, "mobile": False}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    wait = WebDriverWait(browser, WAIT_SECONDS, 2.0)
    wait.until(lambda _: browser.find_elements(By.CSS_SELECTOR, "canvas"))
    incident = wait.until(lambda _: browser.execute_async_script(_FIND_RESTART))
    time.sleep(10 * DRAW_SECONDS)  # so that the charts go on after the outage
    pages = {
        "console": "#/",
        "console-job": f"#/job/{next(iter(incident['restarts']))}",
        "console-incident": f"#/incident/{incident['incident']}",
        "console-node": f"#/node/{incident['subject']['node']}",
        "report": "#/report",
    }
    for name, address in pages.items():
        browser.execute_script("location.hash = arguments[0]", address)
        time.sleep(DRAW_SECONDS)
        browser.execute_script("[...document.querySelectorAll('.outage')].at(-1)?.click()")
        time.sleep(DRAW_SECONDS / 2)
        height = min(HEIGHT_MAX, browser.execute_script("return document.body.scrollHeight"))
        clip = {"x": 0, "y": 0, "width": WIDTH, "height": height, "scale": 1}
        taken = browser.execute_cdp_cmd(
            "Page.captureScreenshot", {"captureBeyondViewport": True, "clip": clip}
        )
        (folder / f"{name}.png").write_bytes(base64.b64decode(taken["data"]))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
