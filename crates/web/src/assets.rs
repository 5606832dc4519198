//! The files of the console. They are read at the start, so no request names a file.

use crate::site::{Asked, Result};
use anyhow::Context;
use axum::body::Bytes;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use ring::digest::{SHA256, digest};
use std::collections::BTreeMap;
use std::path::Path;

/// Where they are from the directory of this program: in a package, and in a build.
const PLACES: [&str; 2] = ["../../share/cockpit/csvfs", "../console"];

/// The content and the entity tag of each path.
#[derive(Debug, Default)]
pub(crate) struct Assets(BTreeMap<String, (Bytes, String)>);

impl Assets {
    /// Without them the API is served alone.
    pub(crate) fn load() -> anyhow::Result<Assets> {
        let (own, mut assets) = (std::env::current_exe()?, Assets::default());
        if let Some(dir) = PLACES.iter().map(|place| own.with_file_name(place)).find(|dir| dir.is_dir()) {
            assets.add(&dir, "").with_context(|| format!("cannot read the console in {}", dir.display()))?;
        }
        Ok(assets)
    }

    fn add(&mut self, dir: &Path, below: &str) -> std::io::Result<()> {
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            let path = format!("{below}/{}", entry.file_name().display());
            if entry.file_type()?.is_dir() {
                self.add(&entry.path(), &path)?;
            } else {
                let content = std::fs::read(entry.path())?;
                let tag = format!("\"{}\"", BASE64.encode(digest(&SHA256, &content)));
                self.0.insert(path, (content.into(), tag));
            }
        }
        Ok(())
    }

    pub(crate) fn answer(&self, asked: &Asked) -> Result<Response> {
        let path = Some(asked.head.uri.path()).filter(|path| *path != "/").unwrap_or("/index.html");
        let (content, tag) = self.0.get(path).ok_or_else(|| match self.0.is_empty() {
            true => Problem::new(
                ProblemKind::NotFound,
                "the console is not installed on this node",
                "Install the package, or run `make build`.",
            ),
            false => Problem::new(
                ProblemKind::NotFound,
                "there is no such page",
                "The console is at /, and the API is under /v1.",
            ),
        })?;
        let headers = [
            (header::CONTENT_TYPE, media_type(path)),
            (header::ETAG, tag),
            (header::CACHE_CONTROL, "no-cache"),
        ];
        Ok(match asked.header(header::IF_NONE_MATCH) == Some(tag) {
            true => (StatusCode::NOT_MODIFIED, headers).into_response(),
            false => (headers, content.clone()).into_response(),
        })
    }
}

fn media_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("txt") => "text/plain; charset=utf-8",
        Some("json") => "application/json",
        Some("svg") => "image/svg+xml",
        Some("woff2") => "font/woff2",
        _ => "application/octet-stream",
    }
}
