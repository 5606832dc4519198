//! The cases that inject no faults share one lab. Each uses its own files and leaves the lab's modes as it found them.

use super::{direct, locks, metadata, races, thin_images};
use csv_cluster::db::Settings;
use csv_tests::groups::Groups;
use csv_tests::lab::Lab;

type Case = fn(&Lab) -> anyhow::Result<()>;

const CASES: &[(&str, Case)] = &[
    // First, because it counts all requests of a node, including the cleanup after earlier cases.
    ("metadata caching", metadata::what_is_kept_is_right_and_saves_asking),
    ("defaults", has_the_defaults_of_a_new_cluster),
    // Before the large files, because a nearly full volume does not allocate in units.
    ("discards", thin_images::a_discard_frees_reserved_space_and_any_number_of_extents),
    ("allocation units", thin_images::qemu_is_recognised_without_locks_and_direct_io),
    ("local operations", thin_images::seeks_discards_and_flushes_stay_on_the_node),
    ("aligned seeks", thin_images::a_seek_returns_a_block_boundary_while_another_node_changes_the_block),
    ("sector writes", thin_images::sector_writes_to_one_block_wait_for_each_other),
    ("direct I/O", direct::data_does_not_cross_the_network),
    ("extent map", direct::data_stands_where_the_map_says),
    ("qcow2 clusters", direct::new_qcow2_clusters_are_written_directly),
    ("sparse images", direct::a_sparse_image_stays_sparse),
    ("QEMU's image locks", locks::qemu_refuses_an_image_open_on_another_node),
    ("moved directories", races::a_moved_directory_is_found_by_its_new_path),
    ("replaced files", races::a_file_that_is_being_replaced_can_always_be_read),
    ("stat during commits", races::stat_never_forgets_a_write),
    ("set-group-id", races::only_group_members_keep_set_group_id),
];

fn has_the_defaults_of_a_new_cluster(lab: &Lab) -> anyhow::Result<()> {
    let settings = Groups::of(lab, "n1").db()?.settings;
    anyhow::ensure!(settings == Settings::default(), "the lab has {settings:?}");
    Ok(())
}

#[test]
fn cases_without_faults() -> anyhow::Result<()> {
    let lab = Lab::up("shared")?;
    let mut failures = Vec::new();
    for (name, case) in CASES {
        println!("case: {name}");
        failures.extend(case(&lab).err().map(|error| format!("{name}: {error:#}")));
    }
    anyhow::ensure!(failures.is_empty(), "these cases failed:\n{}", failures.join("\n"));
    lab.finish()
}
