"""`docs/reference/configuration.md`: complete, current and true."""

import re
import tomllib
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from outrider.cli.explain.reference import (
    CONFIGURATION_DOCUMENT,
    configuration,
    configuration_document,
    key_texts,
    table_text,
    tables,
)
from outrider.cli.explain.reference import (
    example as example_of,
)
from outrider.config.loader import ConfigError, load_sections, load_struct
from outrider.config.site import section_types

PAGE = Path(__file__).parents[2] / "docs/reference" / CONFIGURATION_DOCUMENT
STRUCTS = {
    table.headers[0]: table.struct
    for name, section in section_types().items()
    for table in tables(section, name)
}
RANGE = re.compile(r"Range: ([\d.]+) to ([\d.]+)\.$")
RANGES = [
    (header, name, *map(float, match.groups()))
    for header, struct in STRUCTS.items()
    for name, text in key_texts(struct).items()
    if (match := RANGE.search(text))
]


@pytest.mark.parametrize("header", STRUCTS)
def test_every_table_and_key_is_described(header: str) -> None:
    struct = STRUCTS[header]
    assert table_text(struct), f"{struct.__name__} needs a docstring"
    texts = key_texts(struct)
    missing = [name for name in struct.__struct_fields__ if not texts.get(name)]
    assert not missing, f"needs a `#:` comment above the field: {', '.join(missing)}"
    assert all(text.endswith(".") for text in texts.values())
    for field in msgspec.structs.fields(struct):
        if (value := example_of(struct, field)) is not None:
            msgspec.convert(value, field.type)


def test_the_page_is_current() -> None:
    assert PAGE.read_text() == configuration_document(), (
        "run: outrider generate configuration docs/reference"
    )


def test_the_command_writes_the_page(tmp_path: Path) -> None:
    result = CliRunner().invoke(configuration, [str(tmp_path / "docs")], standalone_mode=False)
    assert result.return_value == 0, result.exception
    assert (tmp_path / "docs" / CONFIGURATION_DOCUMENT).read_text() == configuration_document()


@pytest.mark.parametrize(
    "example", re.findall(r"```toml\n(.*?)```", configuration_document(), re.DOTALL)
)
def test_examples_are_valid(example: str, tmp_path: Path) -> None:
    path = tmp_path / "outrider.toml"
    path.write_text(example)
    assert tomllib.loads(example)
    load_sections(path, section_types())


@pytest.mark.parametrize(("header", "key", "low", "high"), RANGES)
def test_values_outside_the_documented_range_are_rejected(
    header: str, key: str, low: float, high: float
) -> None:
    struct = STRUCTS[header]
    fields = {field.name: field for field in msgspec.structs.fields(struct)}
    number = fields[key].type
    required = {
        name: 1 if field.type is int else "x" for name, field in fields.items() if field.required
    }
    load_struct(required, struct, "outrider.toml")
    for value in (low - 0.001 if number is float else low - 1, high + 1):
        with pytest.raises(ConfigError, match=key):
            load_struct(required | {key: number(value)}, struct, "outrider.toml")
