//! The admin socket of this host's csvd. It serves what must work without the API or without a cluster.

use anyhow::Result;
use csv_api_client::client::{Client, LIMIT, advise};
use csv_cluster::db::ClusterDb;
use csv_requests::request::{self, Answered, Ask, Asked};
use csv_types::admin::Answer;
use csv_types::config::LocalConfig;
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// csvd's refusal on a node that belongs to a cluster but could not start its part, for example because its database is
/// damaged. Clients of earlier releases read it as an ordinary refusal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize, thiserror::Error)]
#[error("{not_started}")]
pub struct NotStarted {
    /// Why, for people.
    pub not_started: String,
}

/// The line with which csvd refuses a request about the cluster: [`Answer::Error`], and the field of [`NotStarted`] if it is that.
///
/// # Errors
/// None in practice; those of `serde_json`.
pub fn refusal_line(error: &anyhow::Error) -> serde_json::Result<Vec<u8>> {
    #[derive(Serialize)]
    struct Line<'a> {
        #[serde(flatten)]
        answer: Answer,
        #[serde(flatten)]
        cause: Option<&'a NotStarted>,
    }
    serde_json::to_vec(&Line {
        answer: Answer::Error { message: format!("{error:#}") },
        cause: error.downcast_ref(),
    })
}

pub fn socket(config: &LocalConfig) -> PathBuf {
    config.run_dir.join("csvd.sock")
}

/// A refusal is [`NotStarted`] or [`csv_api_client::client::ClientError::Refused`].
pub fn ask_socket<R: Ask>(socket: &Path, request: R, limit: Duration) -> Result<R::Answer> {
    let mut client = Client::connect(socket, limit).map_err(advise)?;
    let text = client.round_trip(&Asked { what: request.into() }).map_err(advise)?;
    match client.decode(&text) {
        Ok(Answered { data }) => Ok(data),
        Err(error) => {
            Err(serde_json::from_str::<NotStarted>(&text).map_or_else(|_| advise(error), Into::into))
        }
    }
}

pub fn ask<R: Ask>(config: &LocalConfig, request: R) -> Result<R::Answer> {
    ask_socket(&socket(config), request, LIMIT)
}

/// This node's copy of the database, without secrets.
pub fn database(config: &LocalConfig) -> Result<ClusterDb> {
    ask(config, request::Db {})
}

impl crate::repair::Cluster for LocalConfig {
    fn fresh_db(&self) -> Result<ClusterDb> {
        ask(self, request::CatchUp {})?;
        database(self)
    }

    fn set_property(&self, key: String, value: Option<String>) -> Result<()> {
        ask(self, request::RecordRepair { key, value })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_api_client::client::{ClientError, read_line};
    use std::io::{BufReader, Write};

    #[test]
    fn a_node_that_could_not_start_is_recognized_by_type() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let server = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let not_started = NotStarted { not_started: "damaged".into() };
        let errors = [not_started.clone().into(), anyhow::anyhow!("damaged")];
        let lines = errors.map(|error| refusal_line(&error).unwrap());
        for line in &lines {
            assert!(
                matches!(serde_json::from_slice(line), Ok(Answer::Error { message }) if message == "damaged")
            );
        }
        let answers = std::thread::spawn(move || {
            for line in lines {
                let mut stream = BufReader::new(server.accept().unwrap().0);
                read_line(&mut stream, 999).unwrap();
                stream.get_mut().write_all(&[&line[..], b"\n"].concat()).unwrap();
            }
        });
        let ask = || ask_socket(&path, csv_requests::request::Db {}, Duration::from_secs(5)).unwrap_err();
        assert_eq!(ask().downcast_ref(), Some(&not_started));
        assert!(matches!(ask().downcast_ref(), Some(ClientError::Refused(_))));
        answers.join().unwrap();
    }
}
