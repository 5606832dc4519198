//! The description of the API (OpenAPI 3.1), put together as routes are added, from the types of their handlers.

use csv_api_client::model::{Problem, Role};
use csv_api_client::text::word;
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

#[derive(Debug, Default)]
pub(crate) struct Description {
    paths: Value,
    schemas: Map<String, Value>,
}

pub(crate) fn content(media: &str, schema: &Value) -> Value {
    json!({ media: { "schema": schema } })
}

impl Description {
    /// Adds a type with those in it, and returns the reference to it.
    pub(crate) fn schema<T: ToSchema>(&mut self) -> Value {
        let mut all = vec![(T::name().into_owned(), T::schema())];
        T::schemas(&mut all);
        self.schemas.extend(all.into_iter().map(|(name, schema)| (name, json!(schema))));
        json!({ "$ref": format!("#/components/schemas/{}", T::name()) })
    }

    /// Adds what all operations have, and returns the operation for the rest.
    pub(crate) fn operation(
        &mut self,
        method: &str,
        path: &str,
        needs: Option<Role>,
        summary: &str,
    ) -> &mut Value {
        let names = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let parameters: Vec<Value> = names.map(|name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } })).collect();
        let problem = json!({ "$ref": "#/components/responses/Problem" });
        let (method, words) = (method.to_lowercase(), path.trim_start_matches("/v1").replace(['{', '}'], ""));
        let operation = &mut self.paths[path][&method];
        *operation = json!({
            "operationId": method + &words.replace(['/', '-', '.'], "_"),
            "summary": summary,
            "parameters": parameters,
            "responses": { "4XX": problem, "5XX": problem },
            "security": needs.iter().map(|role| json!({ "bearer": [word(role)] })).collect::<Value>(),
        });
        operation
    }

    pub(crate) fn finish(mut self) -> Value {
        self.schema::<csv_api_client::model::Notice>();
        let problem = content(Problem::JSON, &self.schema::<Problem>());
        json!({
            "openapi": "3.1.0",
            "info": { "title": "csvfs", "version": "1", "description": "Cluster Shared Volumes for Linux. See docs/api.md." },
            "paths": self.paths,
            "components": {
                "schemas": self.schemas,
                "responses": { "Problem": { "description": "Not applied; after 504 the outcome is unknown.", "content": problem } },
                "securitySchemes": { "bearer": { "type": "http", "scheme": "bearer" } },
            },
        })
    }
}

/// Adds parameters to an operation.
pub(crate) fn add_parameters(operation: &mut Value, more: impl IntoIterator<Item = Value>) {
    if let Some(parameters) = operation["parameters"].as_array_mut() {
        parameters.extend(more);
    }
}
