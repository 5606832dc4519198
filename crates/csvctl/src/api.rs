//! The REST API of this node for other commands; `csvctl api` and `csvctl task`.

use crate::output::{self, Bar, table};
use anyhow::{Context, Result};
use csv_admin::model::{Change, Task, TaskState};
use csv_admin::rest::{self, segment};
use csv_admin::text::word;
use csv_types::config::LocalConfig;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;
use std::path::PathBuf;

#[derive(Debug)]
pub(crate) struct Api {
    socket: PathBuf,
    /// The user wants JSON.
    pub(crate) json: bool,
}

impl Api {
    pub(crate) fn of(config: &LocalConfig, json: bool) -> Api {
        Api { socket: config.run_dir.join(rest::SOCKET), json }
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.call("GET", path, &())
    }

    pub(crate) fn call<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T> {
        rest::call(&self.socket, method, path, body)
    }

    /// Gives an order, waits until it is carried out, and tells whether it changed anything.
    pub(crate) fn order(&self, method: &str, path: &str, body: &impl Serialize) -> Result<bool> {
        let Change { changed, task } = self.call(method, path, body)?;
        let ended = task.map(|task| self.follow(task)).transpose()?;
        anyhow::ensure!(
            ended != Some(TaskState::Cancelled),
            "the task was cancelled; `csvctl events` shows by whom"
        );
        Ok(changed)
    }

    fn follow(&self, task: Task) -> Result<TaskState> {
        let bar = Bar::new();
        let ended = rest::follow(&self.socket, task, |task| {
            bar.show(format!("{}: {}", task.title, task.progress), task.percent)
        });
        bar.clear();
        ended
    }

    /// Prints a table, or JSON.
    pub(crate) fn print<T: Serialize, const N: usize>(
        &self,
        rows: Vec<T>,
        head: [&str; N],
        cells: impl Fn(T) -> [String; N],
    ) -> Result<()> {
        if self.json {
            println!("{}", serde_json::to_string_pretty(&rows)?);
        } else {
            let lines = std::iter::once(head.map(str::to_owned)).chain(rows.into_iter().map(cells));
            print!("{}", table(&lines.map(Vec::from).collect::<Vec<_>>()));
        }
        Ok(())
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct ApiArgs {
    /// HTTP method.
    #[arg(value_parser = ["GET", "PUT", "POST", "DELETE"])]
    method: String,
    /// Request path, such as /v1/nodes; /v1/openapi.json lists all paths.
    path: String,
    /// JSON request body; `-` reads it from standard input.
    body: Option<String>,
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
    let reply = rest::text(&api.socket, &args.method.to_uppercase(), &args.path, &body)?;
    if let Some(warning) = reply.warning {
        eprintln!("csvctl: warning: {warning}");
    }
    println!("{}", reply.body.trim_end());
    Ok(())
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum TaskCommand {
    /// List the tasks of this node.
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
}

pub(crate) fn run_task(command: &TaskCommand, api: &Api) -> Result<()> {
    let task: Task = match command {
        TaskCommand::List => {
            return api.print(
                api.get("/v1/tasks")?,
                ["ID", "TASK", "USER", "STATE", "NOTE"],
                |task: Task| {
                    [
                        task.id,
                        task.title,
                        task.user,
                        word(task.state),
                        task.problem.map_or(task.progress, |problem| problem.detail),
                    ]
                },
            );
        }
        TaskCommand::Follow { id } => api.get(&format!("/v1/tasks/{}", segment(id)))?,
        TaskCommand::Cancel { id } => api.call("POST", &format!("/v1/tasks/{}/cancel", segment(id)), &())?,
    };
    let (id, state) = (task.id.clone(), api.follow(task)?);
    output::result(api.json, &json!({ "id": id, "state": state }), &word(state));
    Ok(())
}
