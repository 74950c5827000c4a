//! The OpenAPI description, generated from the routes and the shapes of their inputs and views.

use super::{Endpoint, PREFIX, has_body};
use crate::console::{
    error::Error,
    schema::{Field, Schema as _, Shape},
};
use serde_json::{Map, Value, json};

pub(super) fn describe(endpoints: &[Endpoint], is_dev: bool) -> Value {
    let mut components = Components::default();
    let mut paths = json!({});
    for endpoint in endpoints {
        paths[endpoint.path][endpoint.method.as_str().to_lowercase()] = components.operation(endpoint);
    }

    json!({
        "openapi": "3.1.0",
        "info": { "title": "Highwater", "version": env!("CARGO_PKG_VERSION") },
        "servers": [{ "url": PREFIX }],
        "security": if is_dev { json!([]) } else { json!([{ "basic": [] }, { "bearer": [] }]) },
        "paths": paths,
        "components": {
            "schemas": components.0,
            "securitySchemes": {
                "basic": { "type": "http", "scheme": "basic" },
                "bearer": { "type": "http", "scheme": "bearer" },
            },
        },
    })
}

/// The schemas of the structs that were referred to, by name.
#[derive(Default)]
struct Components(Map<String, Value>);

impl Components {
    fn operation(&mut self, endpoint: &Endpoint) -> Value {
        let content = |schema: Value| json!({ "application/json": { "schema": schema } });
        let mut parameters = Vec::new();
        let mut body_fields = Vec::new();
        for field in endpoint.input.fields() {
            let is_in_path = endpoint.path.contains(&format!("{{{}}}", field.name));
            if !is_in_path && has_body(&endpoint.method) {
                body_fields.push(field);
                continue;
            }

            // An absent parameter stands for null.
            let shape = if let Shape::Nullable(shape) = &field.shape { &**shape } else { &field.shape };
            parameters.push(json!({
                "name": field.name,
                "in": if is_in_path { "path" } else { "query" },
                "description": field.doc,
                "required": field.is_required(),
                "schema": self.schema(shape),
            }));
        }

        let mut operation = json!({
            "operationId": endpoint.name,
            "summary": endpoint.summary,
            "parameters": parameters,
            "responses": {
                "200": { "description": "Success", "content": content(self.schema(&endpoint.output)) },
                "default": { "description": "Failure", "content": content(self.schema(&Error::shape())) },
            },
        });
        if !body_fields.is_empty() {
            let is_required = body_fields.iter().any(|field| field.is_required());
            operation["requestBody"] =
                json!({ "required": is_required, "content": content(self.object(&body_fields, true)) });
        }
        operation
    }

    fn schema(&mut self, shape: &Shape) -> Value {
        match shape {
            Shape::Boolean => json!({ "type": "boolean" }),
            Shape::Integer { min: 0, max } if *max < u64::MAX => {
                json!({ "type": "integer", "format": "int64", "minimum": 0, "maximum": max })
            }
            Shape::Integer { min: 0, .. } => json!({ "type": "integer", "format": "int64", "minimum": 0 }),
            Shape::Integer { .. } => json!({ "type": "integer", "format": "int64" }),
            Shape::Quantity(quantity) => {
                let number = self.schema(&Shape::Integer { min: 0, max: u64::MAX });
                json!({ "anyOf": [number, { "type": "string", "description": quantity.expected().0 }] })
            }
            Shape::Number => json!({ "type": "number" }),
            Shape::Text => json!({ "type": "string" }),
            Shape::Nullable(shape) => json!({ "anyOf": [self.schema(shape), { "type": "null" }] }),
            Shape::List(shape) => json!({ "type": "array", "items": self.schema(shape) }),
            Shape::Map(shape) => json!({ "type": "object", "additionalProperties": self.schema(shape) }),
            Shape::Object { name, doc, fields, is_input } => {
                let mut schema = self.object(&fields.iter().collect::<Vec<_>>(), *is_input);
                schema["description"] = doc.trim_start().into();
                self.0.insert((*name).to_owned(), schema);
                json!({ "$ref": format!("#/components/schemas/{name}") })
            }
        }
    }

    fn object(&mut self, fields: &[&Field], is_input: bool) -> Value {
        let mut properties = json!({});
        for field in fields {
            properties[field.name] = self.schema(&field.shape);
            properties[field.name]["description"] = field.doc.into();
        }

        let required: Vec<_> = fields.iter().filter(|it| !is_input || it.is_required()).map(|it| it.name).collect();
        let mut schema = json!({ "type": "object", "properties": properties, "required": required });
        // Later releases add fields to views.
        if is_input {
            schema["additionalProperties"] = false.into();
        }
        schema
    }
}
