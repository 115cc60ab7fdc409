"""A user of the console: logs in, clicks, reads the page."""

import base64
from pathlib import Path
from typing import Any

from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.ui import WebDriverWait

#: Maximum height of a screenshot, pixels; long lists continue in the same way.
HEIGHT_MAX = 3000
WAIT_SECONDS = 90.0
SCREENSHOTS = Path(__file__).resolve().parents[2] / "out" / "screenshots"


class User:
    """Controls one browser at one address."""

    def __init__(self, browser: Any, url: str) -> None:
        self.browser, self.url = browser, url

    def log_in(self, token: str, name: str = "ada", at: str = "#/") -> User:
        """Open the page without stored data and log in."""
        self.browser.get(f"{self.url}/console/person")  # of the same origin, and quickly drawn
        self.browser.execute_script("sessionStorage.clear(); localStorage.clear()")
        self.browser.get(f"{self.url}/console/{at}")
        self.browser.get_log("browser")
        self.find("#token").click()
        self.browser.execute_cdp_cmd("Input.insertText", {"text": token})  # pasted
        self.find("#name").send_keys(name)
        self.find("#enter").click()
        return self

    def go(self, at: str) -> User:
        self.browser.execute_script("location.hash = arguments[0]", at)
        return self

    def find(self, selector: str) -> Any:
        return WebDriverWait(self.browser, WAIT_SECONDS, 0.1).until(
            lambda driver: driver.find_element(By.CSS_SELECTOR, selector)
        )

    def count(self, selector: str) -> int:
        return len(self.browser.find_elements(By.CSS_SELECTOR, selector))

    def sees(self, text: str) -> bool:
        """Wait until the page contains a text."""
        return bool(
            WebDriverWait(self.browser, WAIT_SECONDS, 0.1, ignored_exceptions=[Exception]).until(
                lambda _: text in self.text()
            )
        )

    def text(self) -> str:
        return str(self.browser.execute_script("return document.body.innerText"))

    def press(self, selector: str, why: str | None = None, *, by_key: bool = False) -> None:
        """Click a button; with `why`, also enter the reason and confirm the dialogue.

        `by_key`: for a page whose banners come and go, and move the button away from the mouse.
        """
        button = self.find(f"#do-{selector}")
        if by_key:
            button.send_keys(Keys.ENTER)
        else:
            button.click()
        if why is not None:
            self.find(f"#why-{selector}").send_keys(why)
            self.find(f"#send-{selector}").click()

    def keys(self, *keys: str) -> None:
        self.find("body").send_keys(*keys)

    def screenshot(self, name: str) -> None:
        """Save a screenshot of the whole page."""
        SCREENSHOTS.mkdir(parents=True, exist_ok=True)
        ask = (
            "return [document.documentElement.clientWidth, "
            "Math.min(document.documentElement.scrollHeight, arguments[0])]"
        )
        width, height = self.browser.execute_script(ask, HEIGHT_MAX)
        whole = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
        taken = self.browser.execute_cdp_cmd(
            "Page.captureScreenshot", {"captureBeyondViewport": True, "clip": whole}
        )
        (SCREENSHOTS / f"{name}.png").write_bytes(base64.b64decode(taken["data"]))

    def size(self, width: int, height: int) -> None:
        """Set the size of the page, emulating a phone for small widths."""
        self.browser.execute_cdp_cmd(
            "Emulation.setDeviceMetricsOverride",
            {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 700},
        )

    def console_errors(self) -> list[str]:
        """Return new errors from the browser's console, except connection errors."""
        return [
            entry["message"]
            for entry in self.browser.get_log("browser")
            if entry["level"] == "SEVERE"
            and "net::ERR_" not in entry["message"]
            and "favicon" not in entry["message"]
        ]


__all__ = ["SCREENSHOTS", "Keys", "User"]
