//! The real csvfs and LUN behind the traits of the agent.

use super::agent::ports::{Csvfs, Lun};
use super::copies::{self, WrongDisk};
use super::directories::Directories;
use crate::node::LocalNode;
use crate::san::fencing::{self, Fencing};
use crate::san::multipath;
use crate::san::scanner::{self, LunScanner};
use crate::supervisor::Supervisor;
use anyhow::{Result, bail};
use csv_cluster::db::Volume;
use csv_lun::LunOptions;
use csv_types::admin::{Answer, Request, RoleOrder, RoleStatus};
use csv_types::{Epoch, LifeSign, VolumeId};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A command may have to replay a journal or write dirty pages.
const ORDER_LIMIT: Duration = Duration::from_secs(60);

pub(crate) struct LocalCsvfs {
    pub(crate) node: LocalNode,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) directories: Arc<Directories>,
}

impl Csvfs for LocalCsvfs {
    fn status(&self) -> Option<RoleStatus> {
        self.supervisor.pid()?;
        self.supervisor.role_status()
    }

    fn command(&self, order: RoleOrder) -> Result<()> {
        let request = Request::Role { volume: self.supervisor.name.clone(), order };
        let answer = self.supervisor.ask(&request, ORDER_LIMIT)?;
        let Answer::Ok = answer else { bail!("unexpected reply from csvfs: {answer:?}") };
        Ok(())
    }

    fn pid(&self) -> Option<i32> {
        self.supervisor.pid()
    }

    fn is_absent(&self) -> bool {
        self.supervisor.is_absent()
    }

    fn has_successor(&self) -> bool {
        self.supervisor.has_successor()
    }

    fn permit_start(&self) {
        self.directories.follow_database(&self.node);
        self.supervisor.permit();
    }
}

pub(crate) struct Device {
    pub(crate) node: LocalNode,
    pub(crate) path: PathBuf,
    pub(crate) scanner: Arc<LunScanner>,
}

impl Lun for Device {
    fn path(&self) -> &Path {
        &self.path
    }

    fn user(&self) -> std::io::Result<Option<String>> {
        csv_lun::is_mounted(&self.path)
    }

    fn fencing(&self) -> Result<Box<dyn Fencing>> {
        fencing::open(&self.path)
    }

    fn registered(&self, volume: &str, key: u64) {
        multipath::registered(&self.node, volume, &self.path, key);
    }

    fn forget_key(&self) {
        multipath::forget_key(&self.path);
    }

    fn disk_heartbeat(&self) -> Option<LifeSign> {
        scanner::disk_heartbeat(&self.path)
    }

    fn wrong_disk(&self, volume: &Volume, known: Option<LifeSign>) -> Option<WrongDisk> {
        copies::wrong_disk(volume, &self.path, known)
    }

    fn is_readable(&self, id: VolumeId, limit: Duration) -> bool {
        self.scanner.carries_within(&self.path, id, limit)
    }

    fn mark_unused(&self, epoch: Epoch) -> Result<()> {
        let lun = csv_lun::Lun::open(&self.path, LunOptions::default())?;
        csv_lun::label::mark_unused(&lun, epoch)?;
        Ok(())
    }
}
