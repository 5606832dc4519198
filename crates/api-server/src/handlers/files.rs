//! Files on volumes. These handlers authorise and audit; only the helper process touches the volume.

use crate::call::Call;
use crate::file_helper::{self, Streamed};
use crate::router::BINARY;
use crate::{Result, audit};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Change, Directory, FileQuery, NewUpload, Problem, Role, Upload, UploadQuery};
use csv_cluster::db::ClusterDb;
use csv_file_helper::files::{Intent, Job, OpenFiles, Operation};
use csv_requests::request;
use csv_types::mount_point;
use csv_vm::files::named_paths;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LIST_LIMIT: Duration = Duration::from_secs(15);
const CHANGE_LIMIT: Duration = Duration::from_secs(40);
/// How long to wait for the open files of a node. A listing can do without them.
const LIST_SCAN_LIMIT: Duration = Duration::from_secs(2);

fn volume_name(call: &Call) -> Result<String> {
    let db = call.node().db()?;
    let volume = super::volumes::named(&db, call.name())?;
    if !volume.want_online {
        return Err(Problem::new(
            ProblemKind::Conflict,
            format!("{} is offline", volume.name),
            "Bring it online to use its files.",
        ));
    }
    Ok(volume.name.clone())
}

fn job(call: &Call, operation: Operation) -> Result<Job> {
    Ok(Job { mount_dir: call.node().config().mount_dir.clone(), volume: volume_name(call)?, operation })
}

/// Runs `work` on the thread that serves the connections, so that data does not cross threads.
fn wait_for<T: Send + 'static>(work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
    tokio::runtime::Handle::current().block_on(tokio::spawn(work)).map_err(Problem::internal)?
}

fn run<T: DeserializeOwned + Send + 'static>(
    call: &Call,
    operation: Operation,
    limit: Duration,
) -> Result<T> {
    wait_for(file_helper::run(job(call, operation)?, limit))
}

fn change(call: &Call, operation: Operation) -> Result<Change> {
    run::<bool>(call, operation, CHANGE_LIMIT).map(Change::from)
}

fn open_files(call: &Call, limit: Duration) -> Result<OpenFiles> {
    call.node().ask(request::OpenFiles { volume: volume_name(call)?, limit })
}

pub(crate) fn list(call: &Call) -> Result<Directory> {
    let operation =
        Operation::List { query: call.query()?, public_only: call.session.role < Role::Administer };
    let mut directory: Directory = run(call, operation, LIST_LIMIT)?;
    let OpenFiles { holders, unknown_nodes } = open_files(call, LIST_SCAN_LIMIT)?;
    let (db, mount_dir) = (call.node().db()?, &call.node().config().mount_dir);
    let mut users = resources_by_path(&db, mount_dir);
    // As with the open files, a listing can do without them.
    for guest in csv_tasks::vms::proxmox::guests(call.node(), &db).unwrap_or_default().guests {
        for path in &guest.files {
            users.entry(mount_point::follow(mount_dir, path)).or_default().push(guest.title.clone());
        }
    }
    for entry in &mut directory.entries {
        entry.open_by = holders.get(&entry.inode).cloned().unwrap_or_default();
        entry.used_by =
            users.remove(&Path::new(&directory.absolute_path).join(&entry.name)).unwrap_or_default();
    }
    let absolute_path = db.respell(
        &mount_dir.to_string_lossy(),
        &directory.absolute_path,
        csv_cluster::db::Volume::directory,
    );
    Ok(Directory { absolute_path, unknown_nodes, ..directory })
}

/// Following links and backing files would read the images of every VM for each listing, so only a deletion does that.
fn resources_by_path(db: &ClusterDb, mount_dir: &Path) -> BTreeMap<PathBuf, Vec<String>> {
    let mut users: BTreeMap<PathBuf, Vec<String>> = BTreeMap::new();
    for resource in db.resources.values() {
        for path in named_paths(&resource.kind, &resource.properties, mount_dir) {
            users.entry(mount_point::follow(mount_dir, &path)).or_default().push(resource.name.clone());
        }
    }
    users
}

pub(crate) fn create_directory(call: &Call) -> Result<Change> {
    change(call, Operation::CreateDirectory { path: call.query::<FileQuery>()?.path })
}

pub(crate) fn delete(call: &Call) -> Result<Change> {
    let (FileQuery { path }, volume) = (call.query()?, volume_name(call)?);
    let mut known = csv_tasks::vms::usage::gather(call.node(), Intent::Delete, &[&volume])?;
    // The deletion itself waits for its volume, in whatever state that is.
    known.volumes.insert(volume, true);
    change(call, Operation::Delete { path, known })
}

pub(crate) fn download(call: &Call) -> Result<Response> {
    let FileQuery { path } = call.query()?;
    let name = csv_api_client::rest::segment(path.rsplit('/').next().unwrap_or_default());
    let (size_bytes, body) =
        wait_for(file_helper::download(job(call, Operation::Download { path, range: call.range })?))?;
    let range = call.range.map(|range| range.within(size_bytes));
    if range.as_ref().is_some_and(std::ops::Range::is_empty) {
        let problem = Problem::new(
            ProblemKind::WrongRange,
            format!("the range is outside the file, which has {size_bytes} bytes"),
            "Request a range inside it.",
        );
        return Ok((
            [(header::CONTENT_RANGE, format!("bytes */{size_bytes}"))],
            crate::router::refusal(&problem),
        )
            .into_response());
    }
    // A browser must never run a user's file as a page of the console.
    let headers = [
        (header::CONTENT_TYPE, BINARY.to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename*=UTF-8''{name}")),
        (
            header::CONTENT_LENGTH,
            range.as_ref().map_or(size_bytes, |range| range.end - range.start).to_string(),
        ),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
    ];
    let Some(range) = range else { return Ok((headers, body).into_response()) };
    let part = [(header::CONTENT_RANGE, format!("bytes {}-{}/{size_bytes}", range.start, range.end - 1))];
    Ok((StatusCode::PARTIAL_CONTENT, headers, part, body).into_response())
}

pub(crate) fn uploads(call: &Call) -> Result<Vec<Upload>> {
    run(call, Operation::ListUploads, LIST_LIMIT)
}

pub(crate) fn start_upload(call: &Call, upload: NewUpload) -> Result<Upload> {
    run(call, Operation::StartUpload(upload), CHANGE_LIMIT)
}

fn upload_id(call: &Call) -> String {
    call.names.last().cloned().unwrap_or_default()
}

/// An upload can take thousands of requests, so only its completion and its failures are audited.
pub(crate) fn write_upload(call: &Call, body: Streamed) -> Result<Upload> {
    let offset_bytes = call.query::<UploadQuery>()?.offset_bytes.unwrap_or(0);
    let job = job(call, Operation::WriteUpload { id: upload_id(call), offset_bytes });
    let reply: Result<Upload> = job.and_then(|job| wait_for(file_helper::upload(job, body)));
    let upload = reply.as_ref().ok();
    if upload.is_none_or(|upload| upload.complete) {
        let what = upload.map(|upload| json!({ "path": upload.path, "complete": true }));
        audit::record(call, "PUT", what, &reply);
    }
    reply
}

pub(crate) fn discard_upload(call: &Call) -> Result<Change> {
    change(call, Operation::DiscardUpload { id: upload_id(call) })
}
