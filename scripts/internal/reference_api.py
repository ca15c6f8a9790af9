"""Turns the OpenAPI document into the page `docs/reference/http-api.md`, for `scripts/docs reference`."""

import json
import re
from urllib.parse import urlencode, urlsplit

METHODS = ("get", "post", "put", "delete")
CLIENTS_URL = "http://localhost:8080"
# The largest count. As a bound it would only be noise.
MAX_COUNT = 2**53 - 1
# The one longer list of values is that of the kinds of problems, whose description refers to the runbook.
MAX_LISTED_VALUES = 20
# Commands and the console wrap the operators' routes, so the page only lists them. Billing programs read exports directly.
LISTED_TAG = "operators"
DESCRIBED_PATHS = ("/v1/export",)
LIST_INTRODUCTION = "[The commands](commands.md) wrap most of these routes, and `/openapi.json` describes their fields."
INTRODUCTION = """\
This page is generated from `/openapi.json`, which every node serves for client generators. To browse it, open `/docs/` on `listen.admin`.
Each field is described where it first appears. For behavior shared by all endpoints, see [HTTP headers, retries and idempotency](http-behaviour.md)."""


def render(openapi: dict) -> str:
    """The whole page, in Markdown."""
    return Page(unwrap(openapi)).render()


def unwrap(value):
    """Removes the line breaks that descriptions inherit from doc comments."""
    if isinstance(value, dict):
        return {key: unwrap(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [unwrap(inner) for inner in value]
    return re.sub(r"(?<!\n)\n(?!\n)", " ", value) if isinstance(value, str) else value


class Page:
    """Writes each object and each explanation once, and links to it from then on."""

    def __init__(self, openapi):
        self.openapi = openapi
        self.heading = ""
        # The heading under which each schema is described.
        self.homes = {}
        self.explained = set()
        # The heading under which each set of responses is described.
        self.response_homes = {}

    def render(self):
        blocks = ["# HTTP API", self.openapi["info"]["description"], INTRODUCTION]
        for tag in self.openapi["tags"]:
            blocks += [f"## {tag['name'].capitalize()}", tag["description"]]
            routes = self.routes(tag["name"])
            if tag["name"] == LISTED_TAG:
                blocks += [LIST_INTRODUCTION, self.route_table(routes)]
                routes = [(method, path, item) for method, path, item in routes if path in DESCRIBED_PATHS]
            for method, path, item in routes:
                blocks += self.endpoint(method, path, item)
        problem = self.openapi["components"]["schemas"]["Problem"]
        blocks += ["## Errors", problem["description"]]
        blocks.append("\n".join(self.fields(problem)))
        return "\n\n".join(filter(None, blocks)) + "\n"

    def routes(self, tag):
        """The method, the path and the path item of each operation with this tag."""
        paths = self.openapi["paths"].items()
        return [(method, path, item) for path, item in paths for method in METHODS if tag in item.get(method, {}).get("tags", [])]

    def route_table(self, routes):
        lines = ["| route | needs a [token](security.md#admin-token) | purpose |", "|---|---|---|"]
        for method, path, item in routes:
            needs_token = "yes" if self.access(item[method]) else "no"
            lines.append(f"| `{method.upper()} {urlsplit(url_of(path, item)).path}` | {needs_token} | {item[method]['summary']} |")
        return "\n".join(lines)

    def follow(self, value):
        """Resolves a `$ref`, and "one schema or null". Keywords beside them take precedence."""
        variants = [variant for variant in value.get("oneOf", []) if variant != {"type": "null"}]
        if len(variants) == 1:
            return self.follow(variants[0]) | {key: own for key, own in value.items() if key != "oneOf"}
        if "$ref" not in value:
            return value
        kind, name = value["$ref"].split("/")[2:]
        target = self.openapi["components"][kind][name]
        for part in target.get("allOf", []):
            target = target | {"properties": self.follow(part)["properties"] | target.get("properties", {})}
        return target | value

    def endpoint(self, method, path, item):
        operation = item[method]
        url = url_of(path, item)
        self.heading = f"`{method.upper()} {urlsplit(url).path}`"

        text = [f"**{operation['summary']}**", operation.get("description"), self.access(operation)]
        request = self.parameters(operation) + self.body(operation.get("requestBody", {}), is_request=True)
        return [
            f"### {self.heading}",
            " ".join(filter(None, text)),
            self.example(method, url, operation),
            request and attach("Request:", request),
            self.responses(operation),
        ]

    def access(self, operation):
        choices = operation.get("security", [])
        if not choices or {} in choices:
            return None
        (name,) = choices[0]
        return f"Needs {self.openapi['components']['securitySchemes'][name]['description']}."

    def example(self, method, url, operation):
        parameters = map(self.follow, operation.get("parameters", []))
        query = {}
        for name, value in ((one["name"], one["example"]) for one in parameters if "example" in one):
            query |= value if isinstance(value, dict) else {name: value}
        request = media(operation.get("requestBody", {})).get("example")
        response = media(operation["responses"]["200"]).get("example")
        if not request and not response:
            return None
        url = url.removeprefix("http://")
        command = ["$ curl", f"'{url}?{urlencode(query)}'" if query else url]
        command += [f"-X {method.upper()}"] if method in ("put", "delete") else []
        command += ['-H "Authorization: Bearer $TOKEN"'] if self.access(operation) else []
        command += [f"-d '{compact(request)}'"] if request else []
        return "\n".join(["```console", " ".join(command), *([compact(response)] if response else []), "```"])

    def parameters(self, operation):
        lines = []
        for parameter in map(self.follow, operation.get("parameters", [])):
            name, text = parameter["name"], parameter.get("description")
            if parameter["in"] == "path" and not text:
                continue

            title = f"- `{name}` ({'; '.join([parameter['in'], *facts(parameter['schema'])])})"
            is_new = text and (name, text) not in self.explained
            self.explained.add((name, text))
            lines.append(f"{title}: {text}" if is_new else title)
        return lines

    def responses(self, operation):
        """The statuses with a meaning of their own, and then the fields of the response."""
        own = {status: one for status, one in operation["responses"].items() if "description" in one}
        statuses = " ".join(f"**{status}** {one['description']}" for status, one in own.items())
        schema = compact(media(own["200"]).get("schema"))

        home = self.response_homes.setdefault((statuses, schema), self.heading)
        if home != self.heading:
            return f"Response: {as_in(home)}"
        return attach(f"Response: {statuses}", self.body(own["200"], is_request=False))

    def body(self, message, is_request):
        schema = self.follow(media(message).get("schema", {}))
        return self.fields(self.element(schema), is_request)

    def alternatives(self, variants, is_request):
        lines = []
        for place, variant in enumerate(variants):
            variant = self.follow(variant)
            members = self.fields(variant, is_request)
            title = "- or" if place else "- either"
            lines += [title, *indent(members)] if members else [" ".join([title, *facts(variant)])]
        return lines

    def element(self, schema):
        """The object that a list or a map contains, or else the schema itself."""
        inner = schema.get("items", schema.get("additionalProperties"))
        return self.follow(inner) if isinstance(inner, dict) else schema

    def fields(self, schema, is_request=False):
        """A list of an object's fields. Neighbours without anything new to explain share a line."""
        if any("properties" in self.follow(variant) for variant in schema.get("oneOf", [])):
            return self.alternatives(schema["oneOf"], is_request)
        if "properties" not in schema:
            return []
        name = schema.get("$ref", id(schema))
        if name in self.homes:
            return [f"- {as_in(self.homes[name])}"]
        self.homes[name] = self.heading
        lines, shares_line = [], False
        for field, reference in schema["properties"].items():
            own = self.follow(reference)
            inner = self.element(own)
            is_object = "properties" in own
            sources = [reference, *reference.get("oneOf", [])] if is_object else [own]
            text = next((source["description"] for source in sources if "description" in source), "")
            # Rust requires docs on public fields, even where they only repeat the name.
            if text == f"The {field}'s name.":
                text = ""
            notes = facts(own) if is_request or "enum" in own else []
            if (explanation := (field, text, *notes)) in self.explained:
                text, notes = "", []
            self.explained.add(explanation)
            if is_request and field in schema.get("required", []):
                notes = ["required", *notes]
            title = f"`{field}`" + (f" ({'; '.join(notes)})" if notes else "")
            is_repeated = self.homes.get(inner.get("$ref")) == self.heading
            members = [] if is_repeated else self.fields(inner, is_request)
            is_bare = not text and not members
            if is_bare and shares_line:
                lines[-1] += f", {title}"
            elif is_link(members):
                lines.append(f"- {title}: " + " ".join(filter(None, [text, members[0].removeprefix("- ")])))
            else:
                lines += [f"- {title}: {text}" if text else f"- {title}", *indent(members)]
            shares_line = is_bare
        return lines


def url_of(path, item):
    return (item["servers"][0]["url"] if "servers" in item else CLIENTS_URL) + path


def media(message):
    """The only media type of a request or a response."""
    return next(iter(message.get("content", {}).values()), {})


def facts(schema):
    """The values, the bounds and the default of a schema, in words."""
    values = schema.get("enum", [])
    found = [", ".join(f"`{value}`" for value in values)] if 0 < len(values) <= MAX_LISTED_VALUES else []
    if (most := schema.get("maximum", schema.get("maxItems", MAX_COUNT))) < MAX_COUNT:
        found.append(f"up to {most:,}")
    if "default" in schema:
        found.append(f"default `{schema['default']}`")
    return found


def as_in(heading):
    return f"As in [{heading}](#{anchor(heading)})."


def is_link(lines):
    """Whether a list of fields only refers to another endpoint."""
    return len(lines) == 1 and lines[0].startswith("- As in ")


def attach(lead, lines):
    """A paragraph followed by a list of fields. A mere link joins the paragraph."""
    if is_link(lines):
        return f"{lead} {lines[0].removeprefix('- ')}"
    return "\n\n".join(filter(None, [lead, "\n".join(lines)]))


def indent(lines):
    return [f"  {line}" for line in lines]


def compact(value):
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def anchor(heading):
    """The anchor that GitHub and mdBook generate for a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
