//! The REST API for other commands; `csvctl api` and `csvctl task`.

use crate::output::{self, Bar, columns};
use anyhow::{Context, Result, ensure};
use csv_api_client::model::{Change, Task, TaskState, for_csvctl};
use csv_api_client::rest::{Client, segment};
use csv_api_client::text::word;
use csv_types::config::LocalConfig;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;

#[derive(Debug)]
pub(crate) struct Api {
    client: Client,
    /// The configuration of the node, unless it is remote.
    pub(crate) local: Option<LocalConfig>,
    /// The user wants JSON.
    pub(crate) json: bool,
}

impl std::ops::Deref for Api {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// The path of an object, or of something below it.
pub(crate) fn path(collection: &str, name: &str, rest: &str) -> String {
    format!("/v1/{collection}/{}{rest}", segment(name))
}

/// The path of an action that the user may not want to wait for.
pub(crate) fn action(collection: &str, name: &str, verb: &str, no_wait: bool) -> String {
    path(collection, name, &format!("/{verb}?watch={}", !no_wait))
}

/// A command may send several requests that all get the same warning.
fn warn_once(text: &str) {
    static SHOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if SHOWN.lock().is_ok_and(|mut shown| shown.insert(text.to_owned())) {
        eprintln!("csvctl: warning: {text}");
    }
}

pub(crate) fn print_notes(notes: &[String]) {
    notes.iter().for_each(|note| eprintln!("csvctl: {note}"));
}

impl Api {
    pub(crate) fn new(mut client: Client, local: Option<LocalConfig>, json: bool) -> Api {
        client.on_warning = warn_once;
        Api { client, local, json }
    }

    pub(crate) fn local(config: LocalConfig, json: bool) -> Api {
        Api::new(Client::local(&config.run_dir), Some(config), json)
    }

    /// Requests a change, prints its notes, and waits until its task has succeeded.
    pub(crate) fn order(&self, method: &str, path: &str, body: &impl Serialize) -> Result<Change> {
        self.attempt(method, path, body)?.check()
    }

    /// As [`Api::order`], but also returns a task that has failed.
    pub(crate) fn attempt(&self, method: &str, path: &str, body: &impl Serialize) -> Result<Change> {
        self.finish(self.call(method, path, body)?)
    }

    /// Fails only if the outcome of the task is unknown.
    pub(crate) fn finish(&self, mut change: Change) -> Result<Change> {
        print_notes(&change.notes);
        change.task = change.task.map(|task| self.wait(task)).transpose()?;
        Ok(change)
    }

    /// For the API, removing what does not exist is a success. For csvctl it is an error.
    pub(crate) fn remove(&self, collection: &str, name: &str) -> Result<()> {
        self.remove_with(collection, name, "").map(drop)
    }

    /// As [`Api::remove`], with a query.
    pub(crate) fn remove_with(&self, collection: &str, name: &str, query: &str) -> Result<Change> {
        let path = path(collection, name, "");
        let change = self.order("DELETE", &format!("{path}{query}"), &())?;
        if !change.changed && change.task.is_none() {
            let found = self.get::<serde_json::Value>(&path)?["name"].take();
            ensure!(found == name, "nothing is named {name:?}; to remove {found}, give exactly that name");
            anyhow::bail!("{name} was not added to the cluster, so it cannot be removed");
        }
        Ok(change)
    }

    fn wait(&self, task: Task) -> Result<Task> {
        let bar = Bar::new();
        let ended =
            self.follow(task, |task| bar.show(format!("{}: {}", task.title, task.progress), task.percent));
        bar.clear();
        ended.inspect(|task| {
            print_notes(&Vec::from_iter(task.notes.iter().map(|note| for_csvctl(note, &task.remedies))))
        })
    }

    /// A path as the node needs it, whose working directory is another.
    pub(crate) fn node_path(&self, path: &Path) -> Result<String> {
        ensure!(
            self.local.is_some() || path.is_absolute(),
            "with --url, {} must be an absolute path on the node",
            path.display()
        );
        let whole = if path.is_absolute() { path.to_owned() } else { std::path::absolute(path)? };
        Ok(whole.to_str().with_context(|| format!("{} is not UTF-8", path.display()))?.to_owned())
    }

    /// Any node may serve a URL, and a name such as /dev/sdb stands for a different disk on each.
    pub(crate) fn device_to_write(&self, device: &Path) -> Result<String> {
        let is_safe = self.local.is_some() || device.starts_with("/dev/disk/by-id");
        ensure!(
            is_safe,
            "{} may be a different disk on each node; with --url, use a path in /dev/disk/by-id",
            device.display()
        );
        self.node_path(device)
    }

    /// Prints `value` with `--json`, otherwise `text`.
    pub(crate) fn show(&self, value: &impl Serialize, text: impl FnOnce() -> String) -> Result<()> {
        if self.json {
            return output::json(value);
        }
        // In one write, so that a command that has succeeded does not fail in a pipe to `head`.
        let lines = format!("{}\n", text().trim_end());
        print!("{lines}");
        Ok(())
    }

    /// Prints a table, or JSON.
    pub(crate) fn print<T: Serialize, const N: usize>(
        &self,
        rows: Vec<T>,
        head: [&str; N],
        cells: impl Fn(T) -> [String; N],
    ) -> Result<()> {
        self.show(&json!(rows), || columns(head, rows.into_iter().map(cells)))
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct ApiArgs {
    /// HTTP method.
    #[arg(value_parser = ["GET", "PUT", "PATCH", "POST", "DELETE"])]
    method: String,
    /// Request path, such as /v1/nodes; /v1/openapi.json lists all paths.
    path: String,
    /// JSON request body; `-` reads it from standard input.
    body: Option<String>,
    /// If the request starts a task, print the reply when that has finished.
    #[arg(long)]
    wait: bool,
}

pub(crate) fn run(args: ApiArgs, api: &Api) -> Result<()> {
    anyhow::ensure!(
        !args.path.starts_with("/v1/events/stream"),
        "this route streams indefinitely; use `csvctl events --follow` or curl"
    );
    let body = if args.body.as_deref() == Some("-") {
        crate::args::read_text(std::io::stdin()).context("cannot read the body from standard input")?
    } else {
        args.body.unwrap_or_default()
    };
    let reply = api.text(&args.method.to_uppercase(), &args.path, &body)?;
    if let Some(Ok(Change { task: Some(task), changed, notes })) =
        args.wait.then(|| serde_json::from_str(&reply))
    {
        return output::json(&Change { task: Some(api.follow(task, |_| {})?), changed, notes });
    }
    if api.json && serde_json::from_str::<serde::de::IgnoredAny>(&reply).is_err() {
        return output::json(&reply);
    }
    println!("{}", reply.trim_end());
    Ok(())
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum TaskCommand {
    /// List the running and recent tasks of all nodes.
    List,
    /// Wait until a task has finished.
    Follow {
        /// Task ID, from `csvctl task list`.
        id: String,
    },
    /// Cancel a task and roll back its changes.
    Cancel {
        /// Task ID, from `csvctl task list`.
        id: String,
    },
    /// Give up a blocked task. Its work is neither finished nor undone, and its VM and files are released as they are.
    Abandon {
        /// Task ID, from `csvctl task list`.
        id: String,
    },
}

pub(crate) fn run_task(command: &TaskCommand, api: &Api) -> Result<()> {
    let task: Task = match command {
        TaskCommand::List => {
            return api.print(
                api.get("/v1/tasks")?,
                ["ID", "TASK", "USER", "STATE", "STARTED", "NOTE"],
                |task: Task| {
                    [
                        task.id,
                        task.title,
                        task.user,
                        if task.blocked { "blocked".to_owned() } else { word(task.state) },
                        output::since(task.begun_unix_ms),
                        task.problem
                            .map_or(task.progress, |problem| for_csvctl(&problem.detail, &problem.remedies)),
                    ]
                },
            );
        }
        TaskCommand::Abandon { id } => {
            let Task { state, title, .. } =
                api.call("POST", &format!("/v1/tasks/{}/abandon", segment(id)), &())?;
            return api.show(&json!({ "id": id, "state": state }), || {
                format!("\"{title}\" was abandoned; check its VM and files")
            });
        }
        TaskCommand::Follow { id } => api.get(&format!("/v1/tasks/{}", segment(id)))?,
        TaskCommand::Cancel { id } => api.call("POST", &format!("/v1/tasks/{}/cancel", segment(id)), &())?,
    };
    let (id, Task { state, problem, .. }) = (task.id.clone(), api.wait(task)?);
    problem.filter(|_| state == TaskState::Failed).map_or(Ok(()), Err)?;
    output::result(api.json, &json!({ "id": id, "state": state }), &word(state));
    Ok(())
}
