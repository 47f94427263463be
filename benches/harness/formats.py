"""Bodies of any size as JSON, forms and XML."""

import json
from collections.abc import Callable
from dataclasses import dataclass


def ordinary_fields(count: int) -> dict[str, str]:
    return {f"item{number:05}": "an-ordinary-short-value" for number in range(count)}


@dataclass(frozen=True)
class Format:
    content_type: str
    # What precedes a field's name in a setting.
    source_prefix: str
    encode: Callable[[dict[str, str]], str]

    def fields(self, size: int) -> dict[str, str]:
        """Returns the fields of a body of about `size` bytes."""
        field_size = len(self.encode(ordinary_fields(2))) - len(self.encode(ordinary_fields(1)))
        return ordinary_fields(size // field_size)


def encode_form(fields: dict[str, str]) -> str:
    return "&".join(f"{name}={value}" for name, value in fields.items())


def encode_xml(fields: dict[str, str]) -> str:
    return "<order>" + "".join(f"<{name}>{value}</{name}>" for name, value in fields.items()) + "</order>"


FORMATS = {
    "JSON": Format("application/json", "json:/", json.dumps),
    "form": Format("application/x-www-form-urlencoded", "form:", encode_form),
    "XML": Format("text/xml", "xml:/order/", encode_xml),
}
