#!/usr/bin/perl
# The plugin in Proxmox's storage layer on real volumes: `make test-proxmox`. It needs root and PVE_STORAGE_SOURCE (see
# `run`); CSVCTL selects another build. qemu-io plays a VM and a loop mount plays a container.

use strict;
use warnings;

use Cwd qw(abs_path);
use File::Basename qw(dirname);
use File::Temp qw(tempdir);
use IPC::Open2 qw(open2);
use JSON::PP qw(decode_json encode_json);
use Test::More;

my $HERE = dirname(abs_path(__FILE__));
my $CSVCTL = abs_path($ENV{CSVCTL} // "$HERE/../../target/release/csvctl") // '';
my $LAB = "proxmox-$$";
my $VOLUME = '/ClusterStorage/Volume1';
my $CONTAINER_FORMATS = { valid_target_formats => ['raw', 'subvol'] };

plan(skip_all => 'SKIPPED: PVE_STORAGE_SOURCE is not set; see tests/proxmox/run') if !$ENV{PVE_STORAGE_SOURCE};
plan(skip_all => 'SKIPPED: a lab needs root') if $> != 0;
-x $CSVCTL or BAIL_OUT('csvctl is missing; run `make build` or set CSVCTL');

my $dir = tempdir(CLEANUP => 1);
my (%layers, @children, @warnings, $has_lab);

sub on { my ($node, @command) = @_; return ($CSVCTL, 'lab', 'exec', '--name', $LAB, $node, '--', @command) }

# Starts a process that exits at the end of its input.
sub start {
    my %child;
    $child{pid} = open2($child{output}, $child{input}, on(@_));
    push @children, \%child;
    return \%child;
}

sub stop {
    my ($child) = @_;
    @children = grep { $_ != $child } @children;
    close($child->{input});
    waitpid($child->{pid}, 0);
}

sub lab_up {
    my ($fs, @nodes) = @_;
    $has_lab = 1;
    open(my $output, '-|', $CSVCTL, qw(lab up --size 1G --name), $LAB, '--fs', $fs, '--nodes', scalar(@nodes)) or die $!;
    note(readline($output));
    close($output) or die "cannot start the lab\n";
    %layers = map { $_ => start($_, $^X, '-T', "$HERE/lab-node.pl", $CSVCTL, "$dir/kept-$_") } @nodes;
}

sub lab_down {
    stop($children[-1]) while @children;
    $has_lab = 0;
    open(my $output, '-|', $CSVCTL, qw(lab down --name), $LAB) or die $!;
    note(readline($output));
    return close($output);
}

$SIG{$_} = sub { exit(1) } for qw(INT TERM PIPE);
END { local $?; lab_down() if $has_lab }

# Calls a function of PVE::Storage on a node.
sub pve {
    my ($node, @call) = @_;
    print { $layers{$node}->{input} } encode_json(\@call), "\n";
    my $reply = decode_json(readline($layers{$node}->{output}) // die "the storage layer on $node has exited\n");
    push @warnings, @{ $reply->{warnings} };
    die $reply->{error} if $reply->{error};
    return $reply->{value};
}

sub error_of { return eval { pve(@_); 1 } ? 'no error' : $@ }

sub shell {
    my ($node, $script) = @_;
    open(my $output, '-|', on($node, 'sh', '-ec', "exec 2>&1; $script")) or die $!;
    my $text = join('', readline($output));
    close($output) or die "`$script` failed on $node: $text";
    return $text =~ s/\n\z//r;
}

sub snapshots { return [map { $_->{name} } @{ decode_json(shell('n1', 'csvctl snapshot list --json --no-usage')) }] }
sub new_disk { my ($vmid, $format, $storage) = @_; return pve('n1', 'vdisk_alloc', $storage // 'vol1', $vmid, $format // 'raw', undef, 32 << 10) }

sub fill {
    my ($node, $volid, $letter) = @_;
    my ($format) = $volid =~ m/(\w+)\z/;
    shell($node, "qemu-io -f $format -t none -c 'write -P " . ord($letter) . " 0 4M' " . pve($node, 'path', $volid));
}

# The distinct bytes of what fill() writes.
sub content {
    my ($node, $volid, $snap) = @_;
    pve($node, 'activate_volumes', [$volid], $snap);
    return shell($node, 'head -c 4M ' . pve($node, 'path', $volid, $snap) . ' | tr -s a-z | head -c 20');
}

# Keeps a disk open with direct I/O. The function that it returns writes to it.
sub start_guest {
    my ($node, $volid) = @_;
    my $guest = start($node, qw(qemu-io -f raw -t none), pve($node, 'path', $volid));
    return ($guest, sub {
        print { $guest->{input} } 'write -P ' . ord($_[0]) . " 0 4M\n";
        while (my $line = readline($guest->{output})) { return if $line =~ m/wrote/; die $line if $line =~ m/failed/ }
        die "qemu-io has exited\n";
    });
}

# Every case removes its disks, which must leave no snapshot.
sub case {
    my ($name, $code) = @_;
    subtest $name => sub {
        @warnings = ();
        $code->();
        pve('n1', 'vdisk_free', $_->{volid}) for map { @{ pve('n1', 'vdisk_list', $_)->{$_} } } qw(vol1 other);
        is_deeply(snapshots(), [], 'no snapshot outlives its disk');
        is_deeply([grep { !m/chattr|^clone / } @warnings], [], 'no unexpected warnings');
    };
}

# n1 is a data server and n2 the coordinator.
lab_up('xfs', qw(n1 n2));

case 'snapshots and rollback of a running VM' => sub {
    my $disk = new_disk(100);
    ok(pve('n1', 'volume_has_feature', 'snapshot', $disk), 'are offered');
    my ($guest, $write) = start_guest('n1', $disk);
    for my $letter (qw(a b)) {
        $write->($letter);
        pve('n1', 'volume_snapshot', $disk, "with-$letter");
    }
    $write->('c');
    is(join('', map { content('n2', $disk, $_) } 'with-a', 'with-b', undef), 'abc', 'another node reads each version');
    ok(!eval { shell('n1', 'echo >>' . pve('n1', 'path', $disk, 'with-a')); 1 }, 'a snapshot cannot be written');
    like(error_of('n1', 'volume_snapshot', $disk, 'with-a'), qr/already exists/, 'nor replaced');

    ok(pve('n1', 'volume_rollback_is_possible', $disk, 'with-a'), 'the check passes before the guest is stopped');
    like(error_of('n2', 'volume_snapshot_rollback', $disk, 'with-a'), qr/is open.*qm unlock/s, 'the rollback does not');
    is(content('n1', $disk), 'c', 'and changes nothing');
    stop($guest);

    pve('n1', 'volume_resize', $disk, 64 << 20, 0);
    pve('n2', 'volume_snapshot_rollback', $disk, 'with-a') for 1, 2;
    is(content('n1', $disk), 'a', 'a rollback past a newer snapshot, repeated');
    is(pve('n1', 'volume_size_info', $disk), 32 << 20, 'also undoes a resize');
    fill('n1', $disk, 'd');
    pve('n1', 'volume_snapshot_rollback', $disk, 'with-b');
    is(content('n2', $disk) . content('n2', $disk, 'with-a'), 'ba', 'and forward again');

    pve($_, 'volume_snapshot_delete', $disk, 'with-b') for qw(n2 n1);
    like(error_of('n1', 'volume_rollback_is_possible', $disk, 'with-b'), qr/has no snapshot/, 'a deletion, repeated');
    is(content('n1', $disk), 'b', 'leaves the disk alone');
};

case 'disks, guests and storages with one snapshot name' => sub {
    my %disks = (a => new_disk(100), b => new_disk(100), c => new_disk(101), d => new_disk(100, 'raw', 'other'));
    my @names = ('S' x 40, 's' x 40);
    for my $letter (keys %disks) {
        fill('n1', $disks{$letter}, $letter);
        pve('n1', 'volume_snapshot', $disks{$letter}, $_) for @names;
        fill('n1', $disks{$letter}, 'x');
    }
    pve('n2', 'vdisk_free', delete $disks{a});
    is(scalar(@{ snapshots() }), 6, 'removing a disk removes its own');
    pve('n1', 'volume_snapshot_rollback', $disks{d}, $names[0]);
    is(join('', map { content('n1', $disks{$_}) } qw(b c d)), 'xxd', 'a rollback affects one disk');
    is(join('', map { content('n1', $disks{$_}, $names[1]) } qw(b c d)), 'bcd', 'each keeps its version');
};

case 'holds, reassignment and templates lose no snapshot' => sub {
    my $disk = new_disk(100);
    fill('n1', $disk, 'a');
    pve('n1', 'volume_snapshot', $disk, $_) for qw(s1 s2);
    shell('n1', 'csvctl snapshot hold ' . snapshots()->[1]);
    my ($release) = error_of('n1', 'vdisk_free', $disk) =~ m/held snapshots; run `(.+?)`/;
    like(error_of('n1', 'rename_volume', $disk, 101), qr/has snapshots \(s1, s2\)/, 'no reassignment');
    my @deletions = error_of('n1', 'vdisk_create_base', $disk) =~ m/`(.+?)`/g;
    is(content('n1', $disk, 's1') . content('n1', $disk, 's2'), 'aa', 'the refusals change nothing');
    shell('n2', $_) for $release, @deletions;
    is(content('n1', pve('n1', 'rename_volume', $disk, 101)), 'a', 'the commands in their messages work');
};

case 'clones' => sub {
    my $disk = new_disk(100);
    fill('n1', $disk, 'a');
    pve('n1', 'volume_snapshot', $disk, 's1');
    fill('n1', $disk, 'b');
    ok(pve('n1', 'volume_has_feature', $_, $disk, 's1'), "$_ of a snapshot is offered") for qw(copy clone);
    my ($full, $linked) = (new_disk(101), pve('n1', 'vdisk_clone', $disk, 102, 's1'));
    shell('n1', join(' ', 'qemu-img convert -n -f raw -O raw', pve('n1', 'path', $disk, 's1'), pve('n1', 'path', $full)));
    pve('n1', 'volume_snapshot_delete', $disk, 's1');
    is(content('n2', $full) . content('n2', $linked), 'aa', 'both outlive the snapshot');

    my $base = pve('n1', 'vdisk_create_base', $disk);
    ok(pve('n1', 'volume_has_feature', 'clone', $base, undef, 0, $CONTAINER_FORMATS), 'a container template can be cloned');
    my $used_kib = sub { shell('n2', "df --output=used $VOLUME | tail -n 1") };
    my $before_kib = $used_kib->();
    my @clones = map { pve($_, 'vdisk_clone', $base, 103) } qw(n1 n2 n1 n2);
    is_deeply(\@clones, [map { "vol1:103/vm-103-disk-$_.raw" } 0 .. 3], 'linked clones are raw');
    cmp_ok($used_kib->() - $before_kib, '<', 4096, 'and together smaller than one copy');
    is(shell('n1', 'stat -c %A ' . pve('n1', 'path', $_->[0]) . ' | cut -c 2-3'), $_->[1], "mode $_->[1]")
        for [$base, 'r-'], [$clones[0], 'rw'];
    fill('n1', $clones[0], 'c');
    pve('n1', 'volume_snapshot', $clones[0], 's1');
    is(join('', map { content('n2', $_) } $base, @clones), 'bcbbb', 'a write affects one clone');
    pve('n1', 'vdisk_free', $base);
    is(join('', map { content('n1', $_) } @clones), 'cbbb', 'the template can be removed');
};

case 'backup and rollback of a running container' => sub {
    my $disk = new_disk(200);
    my $image = pve('n1', 'path', $disk);
    my $mount = sub {
        my ($path, $options, $at) = @_;
        shell('n1', "mkdir -p $at; loop=\$(losetup --show -f $path); trap 'losetup -d \$loop' EXIT; mount -o $options \$loop $at");
    };
    shell('n1', "mkfs.ext4 -q -O mmp $image");
    $mount->($image, 'rw', "$dir/root");
    ok(pve('n1', 'volume_snapshot_needs_fsfreeze', $disk), 'it is to be frozen');
    shell('n1', "echo before >$dir/root/file; fsfreeze -f $dir/root");
    my $error = error_of('n1', 'volume_snapshot', $disk, 'vzdump');
    shell('n1', "fsfreeze -u $dir/root; echo after >$dir/root/file; sync -f $dir/root");
    is($error, 'no error', 'the snapshot is taken');

    my $snapshot = pve('n1', 'map_volume', $disk, 'vzdump');
    ok(eval { shell('n1', "e2fsck -fn $snapshot"); 1 }, 'its file system is clean') or diag($@);
    $mount->($snapshot, 'ro,noload', "$dir/backup");
    is(shell('n1', "cat $dir/backup/file; umount $dir/backup"), 'before', 'vzdump can mount it');
    like(error_of('n1', 'volume_snapshot_rollback', $disk, 'vzdump'), qr/is open/, 'no rollback while it is mounted');
    shell('n1', "umount $dir/root");
    pve('n1', 'volume_snapshot_rollback', $disk, 'vzdump');
    is(shell('n2', "debugfs -R 'cat file' $image 2>/dev/null"), 'before', 'but afterwards');
};

case 'a full volume' => sub {
    my $disk = new_disk(100);
    fill('n1', $disk, 'a');
    pve('n1', 'volume_snapshot', $disk, 's1');
    fill('n1', $disk, 'b');
    shell('n2', "fallocate -l \$((\$(df --output=avail $VOLUME | tail -n 1) - 20480))K $VOLUME/filler");
    like(error_of('n1', 'volume_snapshot', $disk, 's2'), qr/^cannot take snapshot 's2' of vol1:.*% full/, 'refuses a snapshot');
    pve('n1', 'volume_snapshot_rollback', $disk, 's1');
    is(content('n1', $disk), 'a', 'but not a rollback');
    shell('n2', "rm $VOLUME/filler");
};

sub qcow2_is_unchanged {
    my $disk = new_disk(100, 'qcow2');
    pve('n1', $_, $disk, 's1') for qw(volume_snapshot volume_snapshot_rollback);
    like(shell('n1', 'qemu-img snapshot -l ' . pve('n1', 'path', $disk, 's1')), qr/ s1 /, 'a qcow2 snapshot is in the image');
    is_deeply(snapshots(), [], 'and not in csvfs');
    pve('n1', 'volume_snapshot_delete', $disk, 's1');
    my $base = pve('n1', 'vdisk_create_base', $disk);
    my $clone = pve('n1', 'vdisk_clone', $base, 101);
    is($clone, 'vol1:100/base-100-disk-0.qcow2/101/vm-101-disk-0.qcow2', 'a linked clone has a backing file');
    pve('n1', 'vdisk_free', $clone);
}

case 'qcow2 on XFS' => \&qcow2_is_unchanged;

case 'a subvolume of a renamed volume' => sub {
    shell('n1', 'csvctl subvolume create Sales; csvctl volume rename Volume1 IT');
    my $disk = new_disk(100, 'raw', 'tenant');
    fill('n1', $disk, 'a');
    pve('n1', 'volume_snapshot', $disk, 'one');
    fill('n1', $disk, 'b');
    is(content('n2', $disk, 'one'), 'a', 'has snapshots');
    pve('n2', 'volume_snapshot_rollback', $disk, 'one');
    is(content('n1', $disk), 'a', 'and rollback');
    pve('n1', 'vdisk_free', $disk);
};
ok(lab_down(), 'the XFS lab is removed');

lab_up('ext4', 'n1');
case 'qcow2 on ext4' => \&qcow2_is_unchanged;

case 'raw images on ext4' => sub {
    my $disk = new_disk(100);
    ok(!pve('n1', 'volume_has_feature', @$_), "no $_->[0]") for ['snapshot', $disk], ['copy', $disk, 's1'], ['clone', $disk, 's1'];
    like(error_of('n1', 'volume_snapshot', $disk, 's1'), qr/^cannot take snapshot/, 'a snapshot is refused');
    my $base = pve('n1', 'vdisk_create_base', pve('n1', 'rename_volume', $disk, 101));
    ok(!pve('n1', 'volume_has_feature', 'clone', $base, undef, 0, $CONTAINER_FORMATS), 'containers have no linked clones');
    ok(pve('n1', 'volume_has_feature', 'clone', $base), 'VMs have');
    my $clone = pve('n1', 'vdisk_clone', $base, 102);
    is($clone, 'vol1:101/base-101-disk-0.raw/102/vm-102-disk-0.qcow2', 'as qcow2');
    pve('n1', 'vdisk_free', $clone);
};
ok(lab_down(), 'the ext4 lab is removed');

done_testing();
