"""Following a page of the manual."""

from collections.abc import Mapping

from .checks import check
from .paths import ROOT


def code_blocks(page: str, replacements: Mapping[str, object]) -> list[str]:
    """The fenced blocks of a page below docs/, with its example addresses and paths replaced."""
    text = (ROOT / "docs" / page).read_text()
    for example, actual in replacements.items():
        check(example in text, f"{page} does not contain {example}")
        text = text.replace(example, str(actual))
    return [block.partition("\n")[2] for block in text.split("```")[1::2]]
