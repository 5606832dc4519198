//! Resource types and their manifests. A manifest is a property of the database.

use crate::Result;
use crate::call::Call;
use csv_api_client::model::{
    Change, Form, Manifest, Problem, ProblemKind, Property, ResourceType, Role, TypeSpec, Verb,
};
use csv_cluster::db::record::Table;
use csv_cluster::db::{ClusterDb, Command, LibraryType, is_secret};
use csv_requests::request;
use csv_resource_host::api::{self, TypeInfo};

/// By the name of a type.
pub(crate) const MANIFESTS: Table<Manifest> = Table::new("manifest.");
const MANIFEST_VERSION: u32 = 1;

pub(super) fn manifest(db: &ClusterDb, kind: &str) -> Option<Manifest> {
    MANIFESTS.key(kind).get(db)
}

fn shown_form(form: api::Form) -> Form {
    match form {
        api::Form::Text => Form::Text,
        api::Form::Words(words) => Form::Words(words),
        api::Form::Bool => Form::Bool,
        api::Form::Number { min, max } => Form::Number { min, max },
        api::Form::Path => Form::Path,
        api::Form::Address => Form::Address,
        api::Form::AddressWithPrefix => Form::AddressWithPrefix,
    }
}

fn shown(db: &ClusterDb, info: TypeInfo) -> ResourceType {
    let property = |api::Property { name, numbered, required, default, form, help, live }| Property {
        secret: is_secret(&name),
        form: shown_form(form),
        name,
        numbered,
        required,
        default,
        help,
        live,
    };
    ResourceType {
        library: db.types.get(&info.name).map(|known| known.library.clone()),
        manifest: manifest(db, &info.name),
        name: info.name,
        help: info.help,
        properties: info.properties.into_iter().map(property).collect(),
        verbs: info.verbs.into_iter().map(|(name, help)| Verb { name, help }).collect(),
        looks_alive_ms: info.looks_alive.as_millis().try_into().unwrap_or(u64::MAX),
        is_alive_ms: info.is_alive.as_millis().try_into().unwrap_or(u64::MAX),
        shared: info.shared,
    }
}

fn describe(call: &Call, kind: Option<&str>) -> Result<Vec<TypeInfo>> {
    // Readers must not be able to start many agents at once.
    static TURN: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _turn = (call.session.role < Role::Administer).then(|| TURN.lock());
    call.node().ask(request::ResourceTypes { kind: kind.map(str::to_owned) })
}

pub(crate) fn list(call: &Call) -> Result<Vec<ResourceType>> {
    let db = call.node().db()?;

    let mut all = describe(call, None)?;
    // Agents and units are listed only if they have a manifest.
    for kind in MANIFESTS.ids(&db) {
        if all.iter().all(|known| known.name != kind) {
            all.extend(describe(call, Some(kind)).unwrap_or_default());
        }
    }
    Ok(all.into_iter().map(|info| shown(&db, info)).collect())
}

pub(crate) fn get(call: &Call) -> Result<ResourceType> {
    let (db, name) = (call.node().db()?, call.name());
    // Describing an OCF agent runs it as root, so only an administrator chooses which.
    if name.contains(':')
        && manifest(&db, name).is_none()
        && !db.resources.values().any(|resource| resource.kind == name)
    {
        crate::router::permit(&call.session, Role::Administer)?;
    }
    let found = describe(call, Some(name));
    let info = found.map_err(|problem| Problem::not_found(problem.detail))?.pop();
    Ok(shown(&db, info.ok_or_else(|| Problem::not_found(format!("there is no resource type {name}")))?))
}

pub(crate) fn put(call: &Call, TypeSpec { library, properties, manifest }: TypeSpec) -> Result<Change> {
    let (db, mut commands) = (call.node().fresh_db()?, Vec::new());
    let mut new_library = None;
    let (name, declared): (String, Vec<String>) = match library {
        Some(library) => {
            new_library = db
                .types
                .get(call.name())
                .is_none_or(|known| known.library != library)
                .then(|| library.clone());
            let (name, declared) = (call.name().to_owned(), properties.keys().cloned().collect());
            commands.push(Command::TypePut {
                resource_type: LibraryType { name: name.clone(), library, properties },
            });
            (name, declared)
        }
        None if properties.is_empty() => {
            get(call).map(|of| (of.name, of.properties.into_iter().map(|of| of.name).collect()))?
        }
        None => return Err(Problem::invalid("`properties` can be given only with `library`")),
    };
    if let Some(manifest) = manifest {
        check(&manifest, &declared)?;
        let is_empty = manifest == Manifest { version: MANIFEST_VERSION, ..Manifest::default() };
        commands.extend(MANIFESTS.key(&name).update(&db, (!is_empty).then_some(&manifest)));
    }
    if let Some(library) = new_library.filter(|path| path.starts_with('/'))
        && super::disks::is_directory(call, library.clone().into())? != Some(false)
    {
        let detail = format!("the library {library} is not a file on {}", call.node().config().node);
        let next = "Install it on every node first, or correct the path.";
        return Err(Problem::refusal(ProblemKind::Invalid, detail, next));
    }
    Ok(call.node().order_all(&db, commands)?.into())
}

fn check(manifest: &Manifest, properties: &[String]) -> Result<()> {
    let mut fields = manifest.sections.iter().flat_map(|section| &section.fields);
    let why = if manifest.version != MANIFEST_VERSION {
        format!("it has version {}, but this release reads version {MANIFEST_VERSION}", manifest.version)
    } else if let Some(field) = fields.find(|field| !properties.contains(&field.name)) {
        format!("the type has no property {:?}; properties: {}", field.name, properties.join(", "))
    } else if let Some(action) = manifest
        .actions
        .iter()
        .find(|of| of.role == Some(Role::Read) || of.verb.is_empty() || of.label.is_empty())
    {
        format!("the action {:?} needs a label, a verb, and the role operate or administer", action.label)
    } else {
        return manifest.links.iter().try_for_each(|link| {
            crate::recipients::check_url("a link", &link.url, &["https", "http"]).map(drop)
        });
    };
    Err(Problem::invalid(format!("the manifest cannot be used: {why}")))
}

pub(crate) fn remove(call: &Call) -> Result<Change> {
    let (db, name) = (call.node().fresh_db()?, call.name());
    let mut commands =
        Vec::from_iter(db.types.contains_key(name).then(|| Command::TypeRemove { name: name.to_owned() }));
    commands.extend(MANIFESTS.key(name).update(&db, None));
    Ok(call.node().order_all(&db, commands)?.into())
}
