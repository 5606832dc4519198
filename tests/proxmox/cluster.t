#!/usr/bin/perl
# csvfs under Proxmox VE's own programs on three lab nodes: `make test-proxmox`. It needs root, corosync, sshd and QEMU, and in
# PVE_TREE a directory whose `usr` and `etc` hold Proxmox VE 9; each node lays them over its own. CSVCTL selects another build.
# docs/internals/testing.md says what the tree must provide.

use strict;
use warnings;

use Cwd qw(abs_path);
use File::Basename qw(dirname);
use Test::More;

use lib dirname(abs_path(__FILE__));
use Cluster;

my $CSVCTL = abs_path($ENV{CSVCTL} // dirname(__FILE__) . '/../../target/release/csvctl') // '';
my $VOLUME = '/ClusterStorage/Volume1';
# A boot sector that writes a counter to the next sector of its disk, 18 times a second. It halts at the first error.
my $GUEST = '31c08ed88ec0fb66ff06007eb80103bb007eb9020030f6cd137203f4ebe9faf4';

plan(skip_all => 'SKIPPED: PVE_TREE is not set; see docs/internals/testing.md') if !$ENV{PVE_TREE};
plan(skip_all => 'SKIPPED: a lab needs root') if $> != 0;
-x $CSVCTL or BAIL_OUT('csvctl is missing; run `make build` or set CSVCTL');

my $pve = Cluster->new($CSVCTL, abs_path($ENV{PVE_TREE}));
$SIG{$_} = sub { exit(1) } for qw(INT TERM PIPE);
END { my $status = $?; $pve->down() if $pve; $? = $status }

sub disk { return "$VOLUME/images/$_[0]/vm-$_[0]-disk-0.raw" }
sub counter { my ($node, $file) = @_; return 0 + $pve->sh($node, "dd if=$file iflag=direct skip=1 count=1 status=none | od -An -tu4 -N4") }
sub snapshots { return scalar(@{ $pve->json('n1', 'csvctl snapshot list --json --no-usage') }) }
sub node_of { my ($vmid, $asked) = @_; return $pve->json($asked // 'n1', 'cat /etc/pve/.vmlist')->{ids}->{$vmid}->{node} }
sub qemu_of { my ($node, $vmid) = @_; return $pve->sh($node, "pid=\$(cat /run/qemu-server/$vmid.pid); kill -0 \$pid; echo \$pid") }
sub other_than { my ($node) = @_; return (grep { $_ ne $node } Cluster::NODES)[0] }

sub create_vm {
    my ($vmid, $size_gib) = @_;

    $pve->sh('n1', "qm create $vmid --kvm 0 --memory 32 --ostype l26 --scsihw virtio-scsi-single --scsi0 vol1:$size_gib,iothread=1 \\
            --boot order=scsi0 --ide2 vol1:cloudinit --vga none
        perl -e 'print pack(q(a510 n), pack(q(H*), q($GUEST)), 0x55aa)' | dd of=${\ disk($vmid)} conv=notrunc,fsync status=none");
    return;
}

sub needs_pve_qemu {
    plan(skip_all => 'SKIPPED: PVE_TREE has no pve-qemu') if !-x "$ENV{PVE_TREE}/usr/bin/vma";
    return;
}

sub await_writes {
    my ($node, $vmid) = @_;

    my $first;
    return $pve->await("writes of VM $vmid", 90, sub { my $now = counter($node, disk($vmid)); $now != ($first //= $now) });
}

sub status_s {
    my ($node) = @_;

    my $code = 'my $c = PVE::Storage::config(); my $t = Time::HiRes::time(); my $i = PVE::Storage::storage_info($c);'
        . ' printf("\n%d %.2f", $i->{vol1}->{active}, Time::HiRes::time() - $t)';
    my $reply = $pve->sh($node, "perl -MPVE::Storage -MTime::HiRes -e 'PVE::Cluster::cfs_update(); $code'");
    return $reply =~ m/(\d) (\S+)\z/;
}

# Waits until HA has started VM 100 on another node, and returns that node.
sub await_recovery {
    my ($lost, $after) = @_;

    my ($witness, $node) = (other_than($lost));
    my $took_s = $pve->await('the recovery of VM 100', 600, sub { ($node = node_of(100, $witness)) ne $lost && qemu_of($node, 100) });
    note(sprintf('VM 100 started on %s %.0f s after %s', $node, $took_s, $after));
    ok(await_writes($node, 100), 'the guest writes on another node');
    return $node;
}

sub case {
    my ($name, $code) = @_;
    subtest($name => sub { eval { $code->(); 1 } or fail($@) }) or BAIL_OUT('the remaining cases build on this one');
}

$pve->up();

case 'the storage' => sub {
    $pve->sh('n1', 'pvesm add csvfs vol1 --volume Volume1 --content images,rootdir,iso,vztmpl,backup');
    like($pve->sh($_, 'pvesm status'), qr/^vol1 +csvfs +active/m, "is active on $_") for Cluster::NODES;
    my ($offer) = @{ $pve->json('n1', 'pvesh get /nodes/n1/storage --storage vol1 --format 1 --output-format json') };
    is_deeply($offer->{format}, [{ raw => 1 }, 'raw'], 'offers only raw images to the wizard');
};

case 'the life of a VM' => sub {
    create_vm(100, 1);
    $pve->sh('n1', 'qm start 100');
    ok(await_writes('n2', 100), 'it runs');
    $pve->sh('n1', 'qm snapshot 100 first');
    is(snapshots(), 1, 'its snapshot is one of csvfs');
    $pve->sh('n1', 'qm clone 100 101 --snapname first --full 0; qm clone 100 102 --snapname first --full 1');
    my $saved = counter('n3', disk(101));
    ok($saved > 0 && $saved == counter('n3', disk(102)), 'a linked and a full clone hold the snapshot');

    $pve->sh('n1', 'qm migrate 100 n3 --online');
    ok(qemu_of('n3', 100) && await_writes('n1', 100), 'it migrates');
    like($pve->sh('n1', 'csvctl node drain n3 --dry-run'), qr/100.*Proxmox VE/, 'a drain names it');
    # The guest takes the disk's notice of its new size for an error, so this comes last.
    $pve->sh('n3', 'qm disk resize 100 scsi0 2T');
    is($pve->sh('n3', 'stat -c %s ' . disk(100)), 2 << 40, 'it grows to 2 TiB');
    $pve->sh('n3', 'qm stop 100; qm rollback 100 first');
    is(counter('n2', disk(100)), $saved, 'it rolls back');
    like($pve->error_of('n1', 'csvctl api DELETE "/v1/volumes/Volume1/files?path=images/100/vm-100-disk-0.raw"'),
        qr/used by Proxmox VM 100/, 'its disk is protected while it is stopped');

    $pve->sh('n1', 'qm template 102; qm clone 102 103; qm start 103');
    ok(await_writes('n1', 103), 'a clone of a template runs');
    $pve->sh('n1', 'qm stop 103; for id in 102 103 101; do qm destroy $id; done');
    $pve->sh('n3', 'qm delsnapshot 100 first');
    is(snapshots() . $pve->sh('n1', "find $VOLUME/images -type f ! -path '*/100/*'"), '0', 'removal leaves nothing behind');
};

case 'large disks in both formats' => sub {
    $pve->sh('n1', 'qm create 104 --scsi0 vol1:2048 --scsi1 vol1:2048,format=qcow2
        for disk in scsi0 scsi1; do qm disk resize 104 $disk +1T; done
        qm snapshot 104 first; qm rollback 104 first');
    is(scalar(() = $pve->sh('n2', 'pvesm list vol1 --vmid 104') =~ m/ ${\(3 << 40)} /g), 2, 'are created, grown and listed');
    $pve->sh('n1', 'qm destroy 104');
};

case 'a snapshot task that is stopped' => sub {
    create_vm(109, 1);
    # With that many extents, the snapshot is still being taken when the task and its children get the signal.
    $pve->sh('n1', "fio --name=age --filename=${\ disk(109)} --rw=write:4k --bs=4k --size=160m --io_size=80m --fallocate=none --end_fsync=1
        fio --name=punch --filename=${\ disk(109)} --ioengine=falloc --rw=trim:4k --bs=4k --offset=4k --size=160m --io_size=40m");
    $pve->sh('n1', 'qm snapshot 109 first >/run/snapshot.log 2>&1 &
        until csvctl=$(pgrep -f "^/usr/bin/csvctl snapshot create"); do sleep 0.01; done
        sleep 0.1; kill $(ps -o ppid= $csvctl) $csvctl; wait');
    like($pve->sh('n1', 'cat /run/snapshot.log'), qr/received interrupt/, 'fails');
    $pve->watch(10);
    is(snapshots(), 0, 'and leaves no snapshot');
    $pve->sh('n1', 'qm destroy 109');
};

case 'backups of a running VM' => sub {
    needs_pve_qemu();
    my $data = sub { $pve->sh('n2', "dd if=${\ disk($_[0])} iflag=direct bs=1M skip=1 status=none | cksum") };
    my $dump = 'vzdump 106 --storage vol1 --mode snapshot --fleecing enabled=1,storage=vol1';
    create_vm(106, 1);
    $pve->sh('n1', "for mib in 1 500 1008; do dd if=/dev/urandom of=${\ disk(106)} bs=1M seek=\$mib count=16 conv=notrunc,fsync status=none; done
        qm start 106");
    await_writes('n2', 106);
    my $before = counter('n2', disk(106));

    # The limit also counts holes, so the backup takes 50 s.
    my $slow_dump = "setsid --fork sh -c '$dump --bwlimit 20000; echo exit \$?' >/run/dump.log 2>&1";
    my $log = sub { $pve->sh('n1', 'cat /run/dump.log') };
    my $await_log = sub { my ($pattern) = @_; $pve->await($pattern, 180, sub { $log->() =~ $pattern or die $log->() }) };
    my $fleecing = sub { $pve->sh('n2', "find $VOLUME/images -name '*-fleece-*'") };
    $pve->sh('n1', $slow_dump);
    $await_log->(qr/started backup task|^exit/m);
    like($fleecing->(), qr/vm-106-fleece-0/, 'the fleecing image is on the volume') or diag($log->());
    $pve->sh('n1', 'pkill -INT -f "^task UPID.*:vzdump:"');
    $await_log->(qr/^exit [1-9]/m);
    is($fleecing->() . $pve->sh('n2', "find $VOLUME/dump -name '*.vma*'"), '', 'an interrupted backup leaves nothing behind');

    $pve->sh('n1', $slow_dump);
    $await_log->(qr/started backup task|^exit/m);
    my $started = counter('n2', disk(106));
    $pve->sh('n1', 'csvctl volume move Volume1 n3');
    $pve->lab('crash', 'n3');
    ok(await_writes('n2', 106), 'the guest writes after a crash of the coordinator');
    unlike($log->(), qr/^exit/m, 'while the backup runs');
    $await_log->(qr/^exit/m);
    like($log->(), qr/^exit 0/m, 'the backup succeeds');
    is($fleecing->(), '', 'and removes its fleecing image');
    $pve->restart('n3');

    $pve->sh('n1', "qmrestore $VOLUME/dump/vzdump-qemu-106-*.vma 107 --storage vol1");
    my $restored = counter('n2', disk(107));
    ok($before <= $restored && $restored <= $started, 'the restored disk is as at the start of the backup');
    is($data->(107), $data->(106), 'it has all data');
    cmp_ok($pve->sh('n1', 'du -m ' . disk(107) . ' | cut -f1'), '<', 100, 'and is thin');
    $pve->sh('n1', 'qm start 107');
    ok(await_writes('n2', 107), 'the restored VM runs');
    $pve->sh('n1', "for id in 106 107; do qm stop \$id; qm destroy \$id; done; rm $VOLUME/dump/vzdump-qemu-*");
};

case 'the memory of a VM' => sub {
    needs_pve_qemu();
    my $runs_on = sub {
        my ($from, $what) = @_;
        await_writes('n2', 108);
        # After a boot, the counter would start again.
        cmp_ok(counter('n2', disk(108)), '>', $from, $what);
        # When a VM starts again at once, Proxmox's cleanup after the old QEMU locks its configuration for 30 s.
        $pve->await('qm cleanup', 90, sub { $pve->sh('n1', '! pgrep -f "qm [c]leanup"'); 1 });
    };
    create_vm(108, 1);
    $pve->sh('n1', 'qm start 108');
    $pve->await('the guest to count to 500', 180, sub { counter('n2', disk(108)) > 500 });
    $pve->sh('n1', 'qm snapshot 108 first --vmstate 1; qm rollback 108 first');
    $runs_on->(500, 'is restored by a rollback');
    my $before = counter('n2', disk(108));
    $pve->sh('n1', 'qm suspend 108 --todisk 1; qm start 108');
    $runs_on->($before, 'and survives hibernation');
    $pve->sh('n1', 'qm stop 108; qm destroy 108');
    is(snapshots() . $pve->sh('n1', "find $VOLUME/images -type f -path '*/108/*'"), '0', 'removal leaves nothing behind');
};

case '1,000 guests' => sub {
    my $files = 'csvctl api GET "/v1/volumes/Volume1/files?path=images/1999"';
    my $delete = sub { qq(csvctl api DELETE "/v1/volumes/Volume1/files?path=images/1999/$_[0]") };
    $pve->sh('n1', "mkdir $VOLUME/images/1999; touch ${\ disk(1999)} $VOLUME/images/1999/unused
        for id in {1000..1999}; do echo scsi0: vol1:\$id/vm-\$id-disk-0.raw >/etc/pve/qemu-server/\$id.conf; done");
    my $began_s = Cluster::now_s();
    like($pve->sh('n2', $files), qr/Proxmox VM 1999/, 'a listing names the last one');
    note(sprintf('the listing took %.1f s', Cluster::now_s() - $began_s));
    like($pve->error_of('n2', $delete->('vm-1999-disk-0.raw')), qr/used by Proxmox VM 1999/, 'its disk is protected');

    $pve->sh('n2', 'pkill -STOP -x pmxcfs');
    like($pve->sh('n2', $files), qr/unused/, 'files are listed while /etc/pve hangs');
    like($pve->error_of('n2', $delete->('unused')), qr/does not respond/, 'but not deleted');
    $pve->sh('n2', 'pkill -CONT -x pmxcfs');
    $pve->sh('n2', $delete->('unused'));
    $pve->sh('n1', "rm -r /etc/pve/qemu-server/1???.conf $VOLUME/images/1999");
};

case 'the life of a stopped container' => sub {
    my $write = sub { $pve->sh('n1', "pct mount $_[0]; echo $_[1] >/var/lib/lxc/$_[0]/rootfs/file; pct unmount $_[0]") };
    my $read = sub { $pve->sh('n1', "pct mount $_[0] >/dev/null; cat /var/lib/lxc/$_[0]/rootfs/file; pct unmount $_[0]") };
    $pve->sh('n1', "mkdir -p /run/tiny/{bin,etc,sbin,usr/bin}; cp /bin/sh /run/tiny/bin; tar -C /run/tiny -czf $VOLUME/template/cache/tiny.tar.gz .
        pct create 200 vol1:vztmpl/tiny.tar.gz --rootfs vol1:0.125 --ostype unmanaged --unprivileged 0");
    $write->(200, 'before');
    $pve->sh('n1', 'pct snapshot 200 first');
    $write->(200, 'after');
    $pve->sh('n1', 'pct clone 200 201 --snapname first --full 0; vzdump 200 --storage vol1; pct rollback 200 first; pct resize 200 rootfs +64M');
    $pve->sh('n1', "pct restore 202 $VOLUME/dump/vzdump-lxc-200-*.tar --storage vol1");
    is(join(' ', map { $read->($_) } 200 .. 202), 'before before after', 'rollback, clone and restore');
    $pve->sh('n1', 'for id in 200 201 202; do pct destroy $id; done');
    is(snapshots(), 0, 'removal leaves no snapshot');
};

case 'a replica' => sub {
    $pve->sh('n1', 'csvctl snapshot schedule set dr --proxmox-guests 100 --every 1h --keep 2');
    $pve->await('a snapshot', 90, sub { $pve->sh('n1', "ls -d $VOLUME/.snapshots/dr-*") });
    like($pve->error_of('n1', 'pvesh get /cluster/nextid --vmid 100'), qr/already exists/, 'an ID that is taken is noticed');
    $pve->sh('n1', "cd $VOLUME; replica=\$(echo .snapshots/dr-*); pvesh get /cluster/nextid --vmid 105; mkdir images/105
        csvctl clone \$replica/images/100/vm-100-disk-0.raw ${\ disk(105)}
        sed '/cloudinit/d; s/\\b100\\b/105/g' \$replica/guests/qemu-server/100.conf >/etc/pve/qemu-server/105.conf
        qm set 105 --vmgenid 1; qm start 105");
    ok(await_writes('n1', 105), 'starts from its disk and configuration');
    $pve->sh('n1', 'qm stop 105; qm destroy 105; csvctl snapshot schedule remove dr');
};

my $node = 'n3';
$pve->sh($node, 'ha-manager add vm:100');
$pve->await('HA to start VM 100', 180, sub { qemu_of($node, 100) });
await_writes($node, 100);
my $qemu = qemu_of($node, 100);

sub is_undisturbed {
    note(sprintf('the guest wrote again after %.0f s', await_writes(other_than($node), 100)));
    # Longer than the watchdog needs.
    $pve->watch(80);
    is_deeply($pve->resets(), [], 'no node is reset');
    is(qemu_of($node, 100), $qemu, 'the guest is not restarted');
    ok(await_writes(other_than($node), 100), 'and has seen no I/O error');
}

case 'a network outage of 10 s' => sub {
    $pve->unplug($node, 10);
    is_undisturbed();
};

case 'an outage of the array' => sub {
    for my $fault (qw(stall fail)) {
        $pve->lab('array', $fault);
        # Longer than the guard and the watchdog need.
        $pve->watch(160);
        $pve->lab('array', 'heal');
        is_undisturbed();
    }
};

case 'a quarantine' => sub {
    for (1 .. 3) {
        $pve->lab('partition', $node);
        $pve->watch(5);
        $pve->lab('heal');
        await_writes('n1', 100);
    }
    like($pve->sh('n1', 'csvctl node list'), qr/^$node\b.*quarantine/mi, 'the node is quarantined');
    is_undisturbed();
    $pve->sh('n1', "csvctl node clear-quarantine $node");
};

case 'a lasting partition of csvfs alone' => sub {
    $pve->lab('partition', $node);
    for my $expected (1, 0) {
        my ($is_active, $took_s) = status_s($node);
        is($is_active, $expected, "the status call returns, in $took_s s");
        $pve->watch(45) if $expected;
    }
    my ($lost, $first) = ($node);
    my $is_renewed = sub { my $now = $pve->sh('n1', "grep /$lost/local: /etc/pve/.rrd"); $now ne ($first //= $now) };
    ok($pve->await('a report', 40, $is_renewed), 'pvestatd keeps reporting');
    $node = await_recovery($lost, 'the storage had become inactive');
    is_deeply($pve->resets(), [$lost], 'after a reset of that node only');
    $pve->lab('heal');
    $pve->restart($lost);
};

case 'a crash of the coordinator' => sub {
    my $lost = $node;
    $pve->sh($lost, "csvctl volume move Volume1 $lost");
    $pve->lab('crash', $lost);
    await_recovery($lost, 'the crash');
    is_deeply($pve->resets(), [], 'no other node is reset');
};

done_testing();
