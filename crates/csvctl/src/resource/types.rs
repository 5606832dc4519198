//! `csvctl resource types`, `type-add` and `type-remove`: what resources can be.

use crate::api::{Api, path};
use crate::args::{duration_text, read_file};
use crate::output::{columns, either, merged, or_dash};
use anyhow::{Context, ensure};
use csv_api_client::model::{Form, Property, ResourceType, TypeSpec};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

/// Arguments of `csvctl resource type-add`.
#[derive(Debug, clap::Args)]
pub(crate) struct TypeAdd {
    /// Name of the type.
    #[arg(value_name = "NAME")]
    name: String,
    /// Shared library that implements the type. The absolute path must be the same on every node.
    #[arg(long, value_name = "PATH", required_unless_present = "console")]
    library: Option<PathBuf>,
    /// JSON manifest with the labels, status fields and buttons of the type's pages in the web console.
    #[arg(long, value_name = "FILE")]
    console: Option<PathBuf>,
    /// Optional property of the type; may be repeated.
    #[arg(long = "property", value_name = "NAME")]
    properties: Vec<String>,
    /// Required property of the type; may be repeated.
    #[arg(long = "required", value_name = "NAME")]
    required: Vec<String>,
}

pub(super) fn add(api: &Api, args: TypeAdd) -> anyhow::Result<()> {
    let manifest = |file: PathBuf| {
        serde_json::from_str(&read_file(&file)?).with_context(|| format!("in {}", file.display()))
    };
    let mut spec = TypeSpec {
        library: args.library.map(|library| api.node_path(&library)).transpose()?,
        manifest: args.console.map(manifest).transpose()?,
        ..TypeSpec::default()
    };
    for name in args.properties.iter().chain(&args.required) {
        let other = spec.properties.insert(name.clone(), args.required.contains(name));
        ensure!(
            other.is_none(),
            "property {name} is given twice; give it once, with --required if every resource must have it"
        );
    }
    api.order("PUT", &path("types", &args.name, ""), &spec).map(drop)
}

pub(super) fn print(api: &Api, kind: Option<&str>) -> anyhow::Result<()> {
    let types: Vec<ResourceType> = match kind {
        Some(kind) => vec![api.get(&path("types", kind, ""))?],
        None => api.get("/v1/types")?,
    };
    let object = |of: &ResourceType| {
        let verbs: Vec<_> = of.verbs.iter().map(|verb| [&verb.name, &verb.help]).collect();
        let [looks_alive, is_alive] = [of.looks_alive_ms, of.is_alive_ms].map(Duration::from_millis);
        merged(json!(of), json!({ "verbs": verbs, "looks_alive": looks_alive, "is_alive": is_alive }))
    };
    api.show(&types.iter().map(object).collect::<Value>(), || {
        if kind.is_some() { one(&types[0]) } else { all(&types) }
    })
}

fn all(types: &[ResourceType]) -> String {
    let more = [
        ("systemd:UNIT", "A systemd unit, such as systemd:nginx"),
        (
            "ocf:PROVIDER:AGENT",
            "An OCF resource agent that is installed on the nodes, such as ocf:heartbeat:nginx",
        ),
    ];
    let rows = types.iter().map(|of| (of.name.as_str(), of.help.as_str())).chain(more);
    columns(["TYPE", "DESCRIPTION"], rows.map(|(name, help)| [name.to_owned(), help.to_owned()]))
}

fn one(of: &ResourceType) -> String {
    let mut text = format!("{}: {}\n", of.name, of.help);
    let [quick, thorough] = [of.looks_alive_ms, of.is_alive_ms].map(duration_text);
    text += &format!("basic health check every {quick}, thorough check every {thorough}\n");
    if of.shared {
        text += "can be online on several nodes concurrently, so it supports live migration of its group\n";
    }
    if of.properties.is_empty() {
        text += "\nthis type has no properties\n";
    } else {
        text += "\n";
        text += &columns(
            ["PROPERTY", "VALUES", "DEFAULT", "DESCRIPTION"],
            of.properties.iter().map(property_row),
        );
    }
    if !of.verbs.is_empty() {
        text += "\n`csvctl resource control R VERB [JSON]`:\n";
        text +=
            &columns(["VERB", "DESCRIPTION"], of.verbs.iter().map(|of| [of.name.clone(), of.help.clone()]));
    }
    text
}

fn property_row(property: &Property) -> [String; 4] {
    let name = if property.numbered { format!("{}[N]", property.name) } else { property.name.clone() };
    let default = either(property.required, "(required)", &or_dash(property.default.as_ref()));
    [name, takes(&property.form), default, property.help.clone()]
}

/// What a property takes, in few words.
fn takes(form: &Form) -> String {
    match form {
        Form::Text => "text".to_owned(),
        Form::Words(words) => words.join("|"),
        Form::Bool => "true|false".to_owned(),
        Form::Number { min, max } => format!("{min} to {max}"),
        Form::Path => "path".to_owned(),
        Form::Address => "address".to_owned(),
        Form::AddressWithPrefix => "address/prefix".to_owned(),
    }
}
