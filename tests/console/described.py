"""A client of the JSON API that checks its traffic against the OpenAPI description."""

import re

from jsonschema import Draft202012Validator

from console.cluster import Api, send


class DescribedApi(Api):
    """Validates each response, and each request that succeeds. Notes the operations that have succeeded."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.description = send(self.url, "GET", "/api/v1/openapi.json").json
        self.succeeded = set()
        # The description allows further fields in responses, for later releases. This release must describe them all.
        schemas = self.description["components"]["schemas"]
        self.components = {"schemas": {name: {**it, "additionalProperties": False} for name, it in schemas.items()}}

    def operations(self):
        paths = self.description["paths"].items()
        return [(method.upper(), path, operation) for path, item in paths for method, operation in item.items()]

    def request(self, method, path, fields=None):
        response = super().request(method, path, fields)
        matches = lambda template: re.fullmatch(re.sub(r"{\w+}", "[^/]+", template), path)
        [operation] = [it for verb, template, it in self.operations() if verb == method and matches(template)]

        described = operation["responses"].get(str(response.status), operation["responses"]["default"])
        self.validate(described["content"][response.getheader("Content-Type")]["schema"], response.json)
        if response.status == 200:
            self.validate(input_schema(operation), fields or {})
            self.succeeded.add(operation["operationId"])
        return response

    def validate(self, schema, value):
        Draft202012Validator({**schema, "components": self.components}).validate(value)


def input_schema(operation):
    """Returns the schema of an operation's body, or its query as if that were a body."""
    if "requestBody" in operation:
        return operation["requestBody"]["content"]["application/json"]["schema"]
    query = [parameter for parameter in operation["parameters"] if parameter["in"] == "query"]
    return {
        "properties": {parameter["name"]: parameter["schema"] for parameter in query},
        "required": [parameter["name"] for parameter in query if parameter["required"]],
        "additionalProperties": False,
    }
