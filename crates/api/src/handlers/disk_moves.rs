//! Moves one file of a VM, or those of all VMs on a volume.

use super::{vm_devices, volumes};
use crate::call::{Api, Call};
use crate::snapshots::locate;
use crate::tasks::{Cancel, Running};
use crate::vm_disks::moves::{self, Moved};
use crate::vm_disks::{Guest, check_level};
use crate::{Result, names};
use csv_admin::model::{Change, DiskMove, Problem};
use csv_host::files::DiskStep;
use serde_json::json;
use std::path::{Path, PathBuf};

pub(crate) fn move_disk(call: &Call, DiskMove { to, mibps }: DiskMove) -> Result<Change> {
    let guest = Guest::fresh(call.node(), call.name())?;
    check_level(&guest.db)?;
    let disk = guest.disk(&vm_devices::device(call))?;
    let path =
        disk.path.clone().ok_or_else(|| Problem::conflict(format!("{} is an empty CD drive", disk.name)))?;
    let target = moves::target(call.node(), &guest.db, &path, &to)?;
    if target == Path::new(&path) {
        return Ok(false.into());
    }
    let name = guest.vm.name;
    call.task(format!("Move {} of {name} to {to}", disk.name), Cancel::Possible, move |api, task| {
        let guest = Guest::fresh(&*api.node, &name)?;
        task.set_result(api.disk_moves.run(&guest, disk, target, mibps.unwrap_or(0).into(), task)?);
        Ok(())
    })
}

pub(crate) fn evacuate(call: &Call, order: DiskMove) -> Result<Change> {
    let (node, db) = (call.node(), call.node().fresh_db()?);
    check_level(&db)?;
    let volume = volumes::named(&db, call.name())?;
    let any_file = node.config().mount_dir.join(volume.directory()).join("file");
    let target = moves::target(node, &db, &any_file.to_string_lossy(), &order.to)?;
    if locate(node, &db, &target.to_string_lossy())?.0 == volume.name {
        return Err(Problem::invalid(format!("{} is on the volume that is to be evacuated", order.to)));
    }
    let (title, volume) = (format!("Evacuate {} to {}", volume.directory(), order.to), volume.name.clone());
    call.single_task(title, Cancel::Possible, move |api, task| {
        Evacuation { api, task, volume, order, moved: Vec::new() }.run()
    })
}

struct Evacuation<'a> {
    api: &'a Api,
    task: &'a Running,
    volume: String,
    order: DiskMove,
    moved: Vec<Moved>,
}

impl Evacuation<'_> {
    /// A file that cannot be moved does not hold up the others.
    fn run(mut self) -> Result<()> {
        let node = &*self.api.node;
        for vm in names::machines(&*node.fresh_db()?) {
            if let Err(problem) = self.move_files(&vm.name) {
                self.task.note([format!("{}: {}", vm.name, problem.detail)]);
            }
        }
        let remaining = self.remaining()?;
        self.task.set_result(json!({ "moved": self.moved, "remaining": remaining }));
        if remaining.is_empty() {
            return Ok(());
        }
        let detail = format!(
            "these files on the volume are still in use: {}",
            names::told(remaining.iter().map(String::as_str))
        );
        Err(Problem::new(
            409,
            detail,
            "Resolve the reasons above, or give those VMs and resources other files, and repeat the command.",
        ))
    }

    /// The list has the UEFI variables and the definition last, which is where they must be: a disk's move can pin their paths.
    fn move_files(&mut self, vm: &str) -> Result<()> {
        let node = &*self.api.node;
        let is_here = |guest: &Guest<'_>, path: &String| {
            locate(node, &guest.db, path).is_ok_and(|(on, _)| on == self.volume)
        };
        for name in Guest::fresh(node, vm)?.devices()?.disks.into_iter().map(|disk| disk.name) {
            let guest = Guest::fresh(node, vm)?;
            let disk = guest.disk(&name)?;
            let Some(path) =
                disk.path.as_ref().filter(|path| is_here(&guest, path) && !self.task.is_cancelled())
            else {
                continue;
            };
            let target = moves::target(node, &guest.db, path, &self.order.to)?;
            match self.api.disk_moves.run(
                &guest,
                disk,
                target,
                self.order.mibps.unwrap_or(0).into(),
                self.task,
            ) {
                Ok(moved) => self.moved.push(moved),
                Err(problem) => {
                    self.task.note([format!("{vm}, {name}: {}. {}", problem.detail, problem.next)])
                }
            }
        }
        Ok(())
    }

    /// What any resource is configured to use on the volume, and what a guest with pending changes has open there.
    fn remaining(&self) -> Result<Vec<String>> {
        let (node, db) = (&*self.api.node, self.api.node.fresh_db()?);
        let mount_point = node.config().mount_dir.join(volumes::named(&db, &self.volume)?.mount_name());
        let mut remaining = std::collections::BTreeSet::new();
        for resource in db.resources.values() {
            let guest = Guest::any(node, db.clone(), resource.clone());
            let mut files: Vec<PathBuf> =
                guest.on_volumes(DiskStep::Remaining { mount_point: mount_point.clone() })?;
            let open =
                if resource.is_machine() { guest.running_disks().unwrap_or_default() } else { Vec::new() };
            let open = open.into_iter().filter_map(|disk| disk.path);
            files.extend(
                open.filter(|path| locate(node, &db, path).is_ok_and(|(on, _)| on == self.volume))
                    .map(PathBuf::from),
            );
            remaining.extend(files.iter().map(|file| format!("{} ({})", file.display(), resource.name)));
        }
        Ok(remaining.into_iter().collect())
    }
}
