"""A headless browser."""

import shutil
from typing import Any

import pytest

from testbed.console_site import CHROMIUM_FLAGS


def open_chromium() -> Any:
    """Start a headless Chromium with console logging; skip the test if there is none."""
    webdriver = pytest.importorskip("selenium.webdriver", reason="selenium is not installed")
    # The shell has the same engine, and spends no time on a browser's own window. Started by
    # Debian's script on the PATH, it would outlive the driver.
    program = shutil.which("/usr/lib/chromium/chromium-headless-shell") or shutil.which("chromium")
    driver = shutil.which("chromedriver")
    if program is None or driver is None:
        pytest.skip("chromium or its driver is not installed")
    options = webdriver.ChromeOptions()
    options.binary_location = program
    for flag in CHROMIUM_FLAGS:
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    browser = webdriver.Chrome(
        options=options, service=webdriver.ChromeService(executable_path=driver)
    )
    browser.set_script_timeout(120)
    return browser
