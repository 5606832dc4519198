# Alert rules for Prometheus; see docs/monitoring.md. Every node tells of the whole cluster, so the rules take
# their words together.
groups:
  - name: csvfs
    rules:
      - alert: CsvNotScraped
        expr: up{job="csvfs"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: Check that the node is running and that the token and certificate are still valid.
      - alert: CsvNoMajority
        expr: csv_quorate == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has lost quorum and stopped its I/O"
          description: Check its network, and start the nodes that are down.
      - alert: CsvNodeDown
        expr: max by (cluster, node) (csv_node_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} is down"
          description: Check its power, its network and its csvd.
      - alert: CsvVolumeDown
        expr: max by (cluster, volume) (csv_volume_online) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.volume }} is not online"
          description: Check that a node is up and can reach the LUN.
      - alert: CsvVolumeDamaged
        expr: max by (cluster, subject) (csv_alert{kind="volume-damaged"})
        labels: {severity: critical}
        annotations:
          summary: "The file system of {{ $labels.subject }} is damaged"
          description: Stop its VMs, take the volume offline, and run csvctl volume repair.
      - alert: CsvVolumeStalled
        expr: max by (cluster, subject) (csv_alert{kind="volume-stalled"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "I/O on {{ $labels.subject }} is stalled on at least one node"
          description: Run csvctl volume state to see where and why.
      - alert: CsvResourceDown
        expr: max by (cluster, resource) (csv_resource_online) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.resource }} should be online but is not"
          description: Check its events, fix the cause, and start it again.
      - alert: CsvRedirected
        expr: max by (cluster, volume, node) (csv_volume_mode{mode=~".*-redirected"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} is redirected on {{ $labels.node }}"
          description: Restore the path to the LUN, or turn off redirected I/O.
      - alert: CsvQuorumAtRisk
        expr: max by (cluster) (csv_alert{kind="quorum-at-risk"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The failure of one more node can stop the cluster"
          description: Bring back the nodes that are down, or add a witness.
      - alert: CsvNoFencing
        expr: min by (cluster, volume) (csv_volume_can_fence) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The LUN of {{ $labels.volume }} has no persistent reservations"
          description: Enable them on the storage, then run csvctl cluster validate.
      - alert: CsvVolumeFilling
        expr: min by (cluster, volume) (csv_volume_free_bytes / csv_volume_size_bytes) < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} is more than 85 % full"
          description: Remove files, or enlarge the LUN and run csvctl volume grow.
      - alert: CsvImageDeleted
        expr: max by (cluster, subject) (csv_alert{kind="image-deleted"})
        labels: {severity: critical}
        annotations:
          summary: "A disk image of the running VM {{ $labels.subject }} was deleted or renamed"
          description: Do not stop or move the VM. Rename the file back, or copy the data out from inside the guest.
      - alert: CsvDiskNotShared
        expr: max by (cluster, subject) (csv_alert{kind="disk-not-shared"})
        labels: {severity: warning}
        annotations:
          summary: "A disk of {{ $labels.subject }} is not on a cluster volume, so the VM may be unable to fail over"
          description: Stop the VM, copy the image to a cluster volume and set the new path.
      - alert: CsvVmRestarted
        expr: max by (cluster, subject) (csv_alert{kind="vm-restarted"})
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} was restarted"
          description: Check that the applications in the guest are running again.
      - alert: CsvCertificateEnding
        expr: min by (cluster) (csv_certificate_end_timestamp_seconds) - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The console's certificate expires within 30 days"
          description: Run csvctl web enable again. To use your own certificate, add --certificate and --key.
      - alert: CsvNodeQuarantined
        expr: max by (cluster, subject) (csv_alert{kind="node-quarantined"})
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} has failed repeatedly and is quarantined"
          description: Fix its network or power, then run csvctl node clear-quarantine.
      - alert: CsvNoFailoverCapacity
        expr: max by (cluster, subject) (csv_alert{kind="no-failover-capacity"})
        labels: {severity: warning}
        annotations:
          summary: "Some VMs would stay down if {{ $labels.subject }} failed"
          description: csvctl alert list names them. Add memory or a node, or stop other VMs.
      - alert: CsvSystemDiskFilling
        expr: max by (cluster, subject) (csv_alert{kind="system-disk-filling"})
        labels: {severity: warning}
        annotations:
          summary: "The system disk of {{ $labels.subject }} is filling up"
          description: Free space there. The node stops if it cannot write the cluster database.
      - alert: CsvClockSkew
        expr: max by (cluster, subject) (csv_alert{kind="clock-skew"})
        labels: {severity: warning}
        annotations:
          summary: "The clocks of the nodes of {{ $labels.subject }} differ by more than 5 s"
          description: csvctl alert list names the nodes. Check their time service.
      - alert: CsvTaskBlocked
        expr: max by (cluster, subject) (csv_alert{kind="task-blocked"})
        labels: {severity: warning}
        annotations:
          summary: "A task needs an administrator"
          description: csvctl task list shows its cause.
      - alert: CsvTaskStalled
        expr: max by (cluster, subject) (csv_alert{kind="task-stalled"})
        labels: {severity: warning}
        annotations:
          summary: "A backup, restore or replication has stopped advancing"
          description: csvctl alert list names the task. Check its target.
      - alert: CsvScheduleFailing
        expr: max by (cluster, subject) (csv_alert{kind="snapshot-failed"})
        labels: {severity: warning}
        annotations:
          summary: "Schedule {{ $labels.subject }} cannot take, prune or replicate its snapshots"
          description: csvctl snapshot schedule list shows the cause.
      - alert: CsvReplicationLagging
        expr: max by (cluster, subject) (csv_alert{kind="replication-lagging"})
        labels: {severity: warning}
        annotations:
          summary: "A replica of schedule {{ $labels.subject }} is out of date"
          description: Check the target and the link to it.
      - alert: CsvBackupMissed
        expr: max by (cluster, subject) (csv_alert{kind="backup-missed"})
        labels: {severity: warning}
        annotations:
          summary: "Schedule {{ $labels.subject }} has missed a backup"
          description: csvctl backup status shows the VMs, and csvctl task list the cause.
      - alert: CsvVmStorageOffline
        expr: max by (cluster, subject) (csv_alert{kind="vm-storage-offline"})
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.subject }} is running, but its volume is offline"
          description: Bring the volume online, or stop the VM.
      - alert: CsvCopyNotFrozen
        expr: max by (cluster, subject) (csv_alert{kind="copy-not-frozen"})
        labels: {severity: warning}
        annotations:
          summary: "Schedule {{ $labels.subject }} could not freeze a guest"
          description: Check the guest agent; csvctl alert list names the VM.
      - alert: CsvCdMissing
        expr: max by (cluster, subject) (csv_alert{kind="cd-missing"})
        labels: {severity: warning}
        annotations:
          summary: "A CD image of {{ $labels.subject }} does not exist"
          description: Eject it, or insert another.
      - alert: CsvVmEmulated
        expr: max by (cluster, subject) (csv_alert{kind="vm-emulated"})
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} runs VMs without KVM"
          description: Enable virtualization in its firmware, and restart the VMs.
      - alert: CsvCopyDamaged
        expr: max by (cluster, subject) (csv_alert{kind="copy-damaged"})
        labels: {severity: critical}
        annotations:
          summary: "A replica or backup of {{ $labels.subject }} is damaged"
          description: csvctl alert list names it. Check that storage, and make a new copy.
      - alert: CsvVmPaused
        expr: max by (cluster, subject) (csv_alert{kind="vm-paused"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} is paused"
          description: csvctl alert list shows the cause. Resume the VM, or fix its storage.
      - alert: CsvVmFrozen
        expr: max by (cluster, subject) (csv_alert{kind="vm-frozen"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The file systems of {{ $labels.subject }} are frozen"
          description: They are thawed after the snapshot. If this lasts, check the guest agent.
      - alert: CsvVolumeMaintenance
        expr: max by (cluster, subject) (csv_alert{kind="volume-maintenance"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} is in maintenance, so its reads and writes wait"
          description: End it with csvctl volume maintenance off.
      - alert: CsvVmFailedOver
        expr: max by (cluster, subject) (csv_alert{kind="vm-failed-over"})
        labels: {severity: warning}
        annotations:
          summary: "VMs have moved to {{ $labels.subject }}, and are neither started nor backed up here"
          description: csvctl site status names them, and the next step for each. csvctl site failback at that site returns them.
      - alert: CsvSiteUnanswered
        expr: max by (cluster, subject) (csv_alert{kind="site-unanswered"})
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} has not responded since an outage, so replicated VMs stay stopped or may run at both sites"
          description: Restore the SSH connection. If the VMs are waiting and you are sure that they have not failed over, run csvctl site start.
