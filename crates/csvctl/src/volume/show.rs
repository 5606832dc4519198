//! `csvctl volume list`, `show` and `state`.

use crate::api::{Api, path};
use crate::output::{columns, dash, either, facts, or_dash, rfc3339, section, since, size, table};
use csv_api_client::model::{NodeMode, Volume, VolumeMember};
use csv_types::admin::VolumeState;
use serde_json::{Value, json};

pub(super) fn list(api: &Api) -> anyhow::Result<()> {
    let mut volumes: Vec<Volume> = api.get("/v1/volumes")?;
    // csvctl's states begin with a capital, and scripts rely on that.
    volumes.iter_mut().filter_map(|volume| volume.state.get_mut(..1)).for_each(str::make_ascii_uppercase);
    let member = |of: &VolumeMember| {
        (
            of.node_id.to_string(),
            json!({ "generation": of.generation, "incarnation": of.incarnation, "state": of.state }),
        )
    };
    let row = |of: &Volume| {
        json!({
            "name": of.name, "id": of.id, "fs": of.fs, "state": of.state, "reason": of.reason, "owner": of.coordinator,
            "epoch": of.epoch, "preferred": of.preferred, "members": of.members.iter().map(member).collect::<Value>(),
            "path": of.path, "renamed_to": of.renamed_to, "old_names": of.old_names,
        })
    };
    let writer =
        |of: &VolumeMember| either(of.state == "admitted", &of.node, &format!("{} ({})", of.node, of.state));
    let cells = |of: Volume| {
        let (owner, writers) =
            (or_dash(of.coordinator.as_ref()), Vec::from_iter(of.members.iter().map(writer)).join(", "));
        let name = of.renamed_to.map(|current| format!("{current} ({})", of.name)).unwrap_or(of.name);
        [name, of.fs, of.state, owner, of.epoch.to_string(), since(of.since_unix_ms), writers, of.reason]
    };
    let head = ["VOLUME", "FS", "STATE", "OWNER", "EPOCH", "SINCE", "WRITERS", "REASON"];
    api.show(&volumes.iter().map(row).collect::<Value>(), || columns(head, volumes.into_iter().map(cells)))
}

pub(super) fn one(api: &Api, volume: Option<String>) -> anyhow::Result<()> {
    let volume: Volume = api.get(&path("volumes", &super::select::volume(api, volume)?, ""))?;
    api.show(&volume, || describe(volume.clone()))
}

fn describe(volume: Volume) -> String {
    let space = volume.free_bytes.zip(volume.size_bytes);
    let head = facts([
        ("volume", volume.renamed_to.unwrap_or(volume.name)),
        ("path", volume.path),
        ("old names", volume.old_names.join(", ")),
        ("state", format!("{} since {}", volume.state, since(volume.since_unix_ms))),
        ("reason", volume.reason),
        ("requested", either(volume.online, "online", "offline")),
        ("owner", or_dash(volume.coordinator.as_ref())),
        ("preferred", volume.preferred.join(", ")),
        ("file system", volume.fs),
        (
            "space",
            space.map(|(free, all)| format!("{} free of {}", size(free), size(all))).unwrap_or_default(),
        ),
        ("subvolumes", volume.subvolumes.join(", ")),
        ("id", volume.id),
    ]);
    let cells = |of: NodeMode| [of.node, of.mode, dash(of.reason)];
    head + &section("I/O modes", &columns(["NODE", "MODE", "REASON"], volume.modes.into_iter().map(cells)))
}

pub(super) fn state(api: &Api, volume: Option<String>) -> anyhow::Result<()> {
    let rows: Vec<VolumeState> =
        api.get(&volume.map_or_else(|| "/v1/io".to_owned(), |name| path("volumes", &name, "/io")))?;
    api.show(&rows.iter().map(state_object).collect::<Value>(), || state_table(&rows))
}

fn state_object(row: &VolumeState) -> Value {
    json!({
        "node": row.node,
        "volume": row.volume,
        "role": row.role,
        "mode": row.mode.kind.to_string(),
        "reason": row.mode.reason.to_string(),
        "since": rfc3339(row.since_unix_s.saturating_mul(1000)),
        "epoch": row.epoch,
        "control": row.control,
        "control_reason": row.control_reason,
        "io": row.io,
    })
}

fn state_table(rows: &[VolumeState]) -> String {
    let head = [
        "NODE",
        "VOLUME",
        "ROLE",
        "MODE",
        "REASON",
        "SINCE",
        "DIRECT R/W",
        "BLOCK R/W",
        "FS R/W",
        "OPEN",
        "CONTROL",
    ];
    let mut cells = vec![head.map(str::to_owned).to_vec()];
    for row in rows {
        let reason = row.mode.reason.to_string();
        cells.push(vec![
            row.node.clone(),
            row.volume.clone(),
            row.role.clone(),
            row.mode.kind.to_string(),
            if reason.is_empty() { "-".to_owned() } else { reason },
            rfc3339(row.since_unix_s.saturating_mul(1000)),
            format!("{}/{}", row.io.direct_reads, row.io.direct_writes),
            format!("{}/{}", row.io.block_reads, row.io.block_writes),
            format!("{}/{}", row.io.fs_reads, row.io.fs_writes),
            row.io.open_files.to_string(),
            match row.control_reason.as_str() {
                "" => row.control.to_string(),
                why => format!("{}: {why}", row.control),
            },
        ]);
    }
    table(&cells)
}

pub(super) fn luns(api: &Api) -> anyhow::Result<()> {
    api.print(
        api.get("/v1/luns")?,
        ["DEVICE", "SIZE", "CONTENTS", "ABOUT"],
        |lun: csv_api_client::model::Lun| {
            [
                lun.device,
                crate::output::size(lun.size_bytes),
                lun.used_by.unwrap_or_else(|| "empty".to_owned()),
                lun.about,
            ]
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_types::admin::{ControlWay, IoCounts};
    use csv_types::{Epoch, Mode, ModeKind, Reason};

    #[test]
    fn state_in_json_has_the_promised_fields() {
        let row = VolumeState {
            node: "n3".into(),
            volume: "Volume1".into(),
            role: "data-server".into(),
            mode: Mode { kind: ModeKind::BlockRedirected, reason: Reason::NoDiskConnectivity },
            since_unix_s: 951_782_400,
            epoch: Epoch(7),
            control: ControlWay::Smb,
            control_reason: "10.0.0.2:7450 does not answer".into(),
            io: IoCounts { block_reads: 3, ..IoCounts::default() },
            load: Default::default(),
        };
        let object = state_object(&row);
        assert_eq!(object["mode"], "block-redirected");
        assert_eq!(object["reason"], "NoDiskConnectivity");
        assert_eq!(object["since"], "2000-02-29T00:00:00Z");
        assert_eq!(object["epoch"], 7);
        assert_eq!(
            (&object["control"], &object["control_reason"]),
            (&json!("smb"), &json!(row.control_reason))
        );
        assert_eq!(object["io"]["block_reads"], 3);
        let direct = VolumeState { mode: Mode::DIRECT, ..row };
        assert_eq!(state_object(&direct)["reason"], "");
        assert!(state_table(&[direct]).lines().nth(1).unwrap().contains("direct  -"));
    }
}
