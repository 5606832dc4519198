#!/usr/bin/perl -T
# Snapshots and clones of raw images: which commands the plugin runs, and what it does when they fail. A directory plays
# the volume and a script plays csvctl. lab.t checks the data on a real volume.

use strict;
use warnings;
no warnings qw(once redefine);

use File::Basename qw(basename dirname);
use File::Path qw(make_path remove_tree);
use File::Temp qw(tempdir);
use JSON::PP qw(encode_json);
use Test::More;

use lib dirname(__FILE__);
use Layer;

$ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
delete @ENV{qw(BASH_ENV CDPATH ENV IFS)};
umask(022);
Layer::load();

my $PLUGIN = 'PVE::Storage::Custom::CsvfsPlugin';
my $TAINT = substr($0, 0, 0);
my ($dir) = Cwd::realpath(tempdir(CLEANUP => 1)) =~ m/(.+)/;
my $volume = "$dir/Volume1";
my $scfg = { type => 'csvfs', volume => 'Volume1', path => $volume };
my ($DISK, $BASE) = ('100/vm-100-disk-0.raw', '900/base-900-disk-0.raw');
my $IMAGE_TYPE = $PLUGIN->api() < 17 ? 'images' : 'vm-vol';
my $image = "$volume/images/$DISK";
# Installations find their snapshots by this name, so it must never change.
my $PREFIX = 'pve-vm-100-disk-0-95f8f1e9ca69@';

my (@mounts, @warnings, @inherited);
*PVE::ProcFSTools::parse_proc_mounts = sub { [map { ['csvfs:Volume1', $_, 'fuseblk.csvfs'] } @mounts] };
$SIG{__WARN__} = sub { push @warnings, @_ };
$PVE::Storage::Custom::CsvfsPlugin::CSVCTL = "$dir/csvctl";

# These only record that the plugin has left the work to DirPlugin.
for my $method (qw(volume_snapshot volume_snapshot_rollback volume_snapshot_delete volume_rollback_is_possible
    rename_snapshot rename_volume create_base clone_image free_image))
{
    no strict 'refs';
    *{"PVE::Storage::DirPlugin::$method"} = sub { push @inherited, $method; return 'inherited' };
}
*PVE::Storage::DirPlugin::volume_has_feature = sub { return undef };

sub write_file {
    my ($path, $text) = @_;
    make_path(dirname($path));
    open(my $file, '>', $path) or die "$path: $!";
    print {$file} $text;
    close($file) or die "$path: $!";
}

# Arguments are branches of a shell `case` over the command line, which take precedence.
sub csvctl {
    write_file("$dir/csvctl", <<"END");
#!/bin/bash
echo "\$*" >>$dir/calls
create() { mkdir -p "$volume/.snapshots/\$3"; }
case "\$*" in
    @_
    api*) cat $dir/inventory ;;
    'snapshot create'*) create "\$@" ;;
    'snapshot delete'*) rm -r "$volume/.snapshots/\$3" ;;
    clone*) cp -p "\$2" "\$3" ;;
esac
END
    chmod(0755, "$dir/csvctl");
}

sub failing {
    my ($command, $why, $before) = @_;
    return "'$command'*) " . ($before // ':') . "; echo 'csvctl: $why' >&2; exit 1 ;;";
}

sub inventory {
    write_file("$dir/inventory", encode_json({ snapshots => [], capable_volumes => ['Volume1'], unavailable_volumes => {}, @_ }));
}

# Creates snapshots of $DISK, each with some fields of its record.
sub existing {
    my (%snaps) = @_;
    write_file("$volume/.snapshots/$PREFIX$_/images/$DISK", $_) for keys %snaps;
    inventory(snapshots => [map { { name => "$PREFIX$_", %{ $snaps{$_} } } } keys %snaps]);
}

sub snapshots { return [map { basename($_) } glob("$volume/.snapshots/*")] }

# The commands since the last call, without queries.
sub changes {
    open(my $file, '<', "$dir/calls") or return [];
    unlink("$dir/calls");
    return [grep { !m/^api GET|--help/ } map { chomp; $_ } readline($file)];
}

sub call {
    my ($method, @arguments) = @_;
    my @storage = $method =~ m/^(free_image|create_base|deactivate_volume)$/ ? ('vol1', $scfg) : ($scfg, 'vol1');
    return $PLUGIN->$method(@storage, @arguments);
}

sub error_of { return eval { call(@_); 1 } ? 'no error' : $@ }

sub has {
    my ($feature, $volname, $snap, $formats) = @_;
    return $PLUGIN->volume_has_feature($scfg, $feature, 'vol1', $volname, $snap, 0, { valid_target_formats => $formats }) ? 1 : 0;
}

sub case {
    my ($name, $code) = @_;
    remove_tree($volume, "$dir/calls");
    write_file("$volume/images/$_", 'data') for $DISK, $BASE;
    chmod(0444, "$volume/images/$BASE");
    (@warnings, @inherited) = ();
    @mounts = ($volume);
    csvctl();
    inventory();
    subtest($name => sub { $code->(); is_deeply(\@warnings, [], 'no other warnings') });
}

my @ADDED = (['snapshot', $DISK], ['snapshot', $DISK, 's1'], ['copy', $DISK, 's1'], ['clone', $DISK, 's1'],
    ['clone', $BASE, undef, ['raw', 'subvol']]);

sub offered { return scalar(grep { has(@$_) } @ADDED) }

case 'features' => sub {
    is(offered(), scalar(@ADDED), 'snapshots, copies of them, and clones');
    ok(!has('clone', $DISK), 'no linked clone of a disk in use');
    ok(!has('snapshot', $BASE), 'no snapshot of a template');
    ok(!has('clone', $BASE, undef, ['qcow2']), 'a clone is raw');
    ok(!has('snapshot', $_), "nothing is added for $_") for 'iso/a.iso', '100/vm-100-disk-1.vmdk';
    ok($PLUGIN->volume_snapshot_needs_fsfreeze(), 'containers are frozen');
};

for my $older (['a volume without snapshots', sub { inventory(capable_volumes => []) }], ['an older csvctl', sub { csvctl('*) exit 2 ;;') }]) {
    case $older->[0] => sub {
        $older->[1]->();
        is(offered(), 0, 'nothing is added');
        is(call(@$_), 'inherited', "$_->[0] is unchanged")
            for ['clone_image', $BASE, 101], ['create_base', $DISK], ['rename_volume', $DISK, 101], ['free_image', $DISK];
        is_deeply(changes(), [], 'csvctl changes nothing');
    };
}

case 'a volume that cannot be queried' => sub {
    inventory(capable_volumes => [], unavailable_volumes => { Volume1 => 'it is not online' });
    ok(!has('snapshot', $DISK), 'offers no snapshots');
    like(shift(@warnings), qr/not offered: volume Volume1 cannot be queried: it is not online/, 'and reports why');
    like(error_of('volume_rollback_is_possible', $DISK, 's1'), qr/cannot be queried/, 'no rollback begins');
    @mounts = ();
    like(error_of('volume_snapshot_delete', $DISK, 's1'), qr/is not mounted/, 'an empty mount point proves no deletion');
};

case 'qcow2 is left to Proxmox' => sub {
    is(call($_, '100/vm-100-disk-1.qcow2', 's1'), 'inherited', $_)
        for qw(volume_snapshot volume_rollback_is_possible volume_snapshot_rollback volume_snapshot_delete rename_snapshot
        rename_volume create_base clone_image free_image);
    ok(!-e "$dir/calls", 'csvctl is not run');
};

case 'names' => sub {
    call('volume_snapshot', $DISK, "s1$TAINT");
    is_deeply(changes(), ["snapshot create ${PREFIX}s1 $image"], 'a snapshot has the names of the disk and of Proxmox');
    call('volume_snapshot', $_, 's1') for '100/vm-100-disk-1.raw', '101/vm-100-disk-0.raw', '100/vm-100-a+b.raw', '100/vm-100-a=b.raw';
    call('volume_snapshot', '100/vm-100-' . 'x' x 200 . "$_.raw", 'y' x 40) for 1, 2;
    call('volume_snapshot', "100/vm-100-\x{20ac}.raw", 's1');
    $PLUGIN->volume_snapshot({ %$scfg, 'content-dirs' => { images => 'other' } }, 'vol2', $DISK, 's1');
    is(scalar(grep { m/\A\w[\w.+\@-]{0,127}\z/a } @{ snapshots() }), 9, 'those of other disks and storages differ, and are valid');
    ok($PLUGIN->filesystem_path({ %$scfg, 'content-dirs' => { images => '/images/' } }, $DISK, 's1'), 'one file has one name');
    changes();
    like(error_of('volume_snapshot', $DISK, $_), qr/name is not valid/, 'a bad name is refused') for '', '../x', 'a b', "a\n", 'y' x 41;
    is_deeply(changes(), [], 'before csvctl runs');
};

case 'an image behind a symbolic link' => sub {
    symlink("$volume/images/100", "$volume/images/101") or die $!;
    ok(!has('snapshot', '101/vm-100-disk-0.raw'), 'offers no snapshots');
    like(error_of('volume_snapshot', '101/vm-100-disk-0.raw', 's1'), qr/symbolic link/, 'and gets none');
};

case 'a task that is stopped' => sub {
    local $SIG{TERM} = sub { die "received interrupt\n" };
    # Proxmox signals the task and its children.
    my $stopped = sub { "'$_[0]'*) kill $$ \$\$; sleep 0.2; $_[1] ;;" };
    csvctl($stopped->('snapshot create', 'create "$@"'), $stopped->('clone', 'cp "$2" "$3"'));
    like(error_of('volume_snapshot', $DISK, 's2'), qr/received interrupt$/, 'a snapshot fails');
    is_deeply(changes(), ["snapshot create ${PREFIX}s2 $image", "snapshot delete ${PREFIX}s2 --volume Volume1"], 'and is deleted');
    like(error_of('clone_image', $BASE, 102), qr/received interrupt$/, 'a clone fails');
    ok(!-e "$volume/images/102", 'and is removed');
};

case 'a snapshot that fails' => sub {
    existing(s1 => {});
    like(error_of('volume_snapshot', $DISK, 's1'), qr/already exists.*`csvctl snapshot delete \Q$PREFIX\Es1 --volume Volume1`/, 'a name in use');
    csvctl(failing('snapshot create', 'the volume is full'));
    is(error_of('volume_snapshot', $DISK, 's2'), "cannot take snapshot 's2' of vol1:$DISK: the volume is full\n", 'a refusal');
    my $lost = failing('snapshot create', 'connection lost', 'create "$@"');
    csvctl($lost);
    like(error_of('volume_snapshot', $DISK, 's2'), qr/connection lost$/, 'a lost reply');
    is_deeply(snapshots(), ["${PREFIX}s1"], 'none of them changes the snapshots');
    csvctl($lost, failing('snapshot delete', 'csvd is down'));
    like(error_of('volume_snapshot', $DISK, 's2'), qr/connection lost\n.*run `csvctl snapshot delete/, 'what remains is named');
};

case 'reading and deleting' => sub {
    existing(s1 => {}, s10 => {});
    is_deeply([$PLUGIN->filesystem_path($scfg, $DISK, 's1')], ["$volume/.snapshots/${PREFIX}s1/images/$DISK", 100, $IMAGE_TYPE], 'path');
    like(error_of('rename_snapshot', $DISK, 's1', 's2'), qr/keep their names/, 'no renaming');
    call('volume_snapshot_delete', $DISK, 's1') for 1, 2;
    is_deeply(changes(), ["snapshot delete ${PREFIX}s1 --volume Volume1"], 'a deletion can be repeated');
    ok(!eval { $PLUGIN->filesystem_path($scfg, $DISK, 's1') } && $@ =~ m/has no snapshot/, 'a deleted one has no path');
    csvctl(failing('snapshot delete', 'it is held'));
    like(error_of('volume_snapshot_delete', $DISK, 's10'), qr/^cannot delete snapshot 's10' of vol1:.*: it is held$/, 'a refusal');
};

case 'rollback' => sub {
    existing(s1 => {}, s2 => {});
    local $scfg->{'csvfs-attach'} = 1;
    ok(call('volume_rollback_is_possible', $DISK, 's1'), 'is possible past a newer snapshot');
    like(error_of('volume_rollback_is_possible', $DISK, 's3'), qr/has no snapshot \Q$PREFIX\Es3/, 'but not to a missing one');
    call('deactivate_volume', $DISK, 's1');
    is_deeply(changes(), [], 'a guest keeps its device until then');
    call('volume_snapshot_rollback', $DISK, 's1');
    is_deeply(changes(), ["disk detach $image", "snapshot restore ${PREFIX}s1 --volume Volume1 $image"], 'detaches first');
    for my $command ('disk detach', 'snapshot restore') {
        csvctl(failing($command, 'it is in use'));
        like(error_of('volume_snapshot_rollback', $DISK, 's1'), qr/^cannot roll back vol1:.*it is in use\.\n.*qm unlock/, "$command fails");
    }
    return if !PVE::Storage::DirPlugin->can('qemu_blockdev_options');
    changes();
    is(call('qemu_blockdev_options', $DISK, '10.0', { 'snapshot-name' => 's1' })->{driver}, 'file', 'a snapshot is a file');
    is_deeply(changes(), [], 'and is not attached');
};

case 'a disk with snapshots keeps its path' => sub {
    existing(s1 => {}, s2 => {});
    like(error_of(@$_), qr/has snapshots \(s1, s2\).*csvctl snapshot delete/, $_->[0]) for ['rename_volume', $DISK, 101], ['create_base', $DISK];
    is_deeply(\@inherited, [], 'nothing is renamed');
};

case 'removing a disk' => sub {
    make_path("$volume/.snapshots/manual");
    existing(s1 => {}, s2 => { held => 1 });
    like(error_of('free_image', $DISK), qr/held snapshots; run `csvctl snapshot release \Q$PREFIX\Es2 /, 'is refused for a hold');
    is_deeply(changes(), [], 'before anything is deleted');

    existing(s1 => {}, s2 => {});
    csvctl(failing("snapshot delete ${PREFIX}s2", 'csvd is down'));
    like(error_of('free_image', $DISK), qr/^cannot remove vol1:.*csvd is down/, 'fails half way');
    is_deeply(\@inherited, [], 'and the image stays');

    existing(s2 => {}, s3 => { received => 1 });
    csvctl();
    is(call('free_image', $DISK), 'inherited', 'succeeds when repeated');
    is_deeply(snapshots(), ['manual', "${PREFIX}s3"], "other people's snapshots stay");
    like(shift(@warnings), qr/keeping the received snapshot 's3'/, 'a replica is reported');
};

case 'clones' => sub {
    existing(s1 => {});
    is(call('clone_image', $BASE, 101), '101/vm-101-disk-0.raw', 'of a template');
    is((stat("$volume/images/101/vm-101-disk-0.raw"))[2] & 0777, 0644, 'which is writable');
    changes();
    is(call('clone_image', $DISK, 101, 's1'), '101/vm-101-disk-1.raw', 'of a snapshot');
    is_deeply(changes(), ["clone $volume/.snapshots/${PREFIX}s1/images/$DISK $volume/images/101/vm-101-disk-1.raw"], 'by csvctl');

    csvctl(failing('clone', 'connection lost', 'cp "$2" "$3"'));
    like(error_of('clone_image', $BASE, 102), qr/^cannot clone vol1:\Q$BASE\E for guest 102: connection lost$/, 'a failure');
    ok(!-e "$volume/images/102", 'leaves nothing');
    {
        local *PVE::Storage::DirPlugin::find_free_diskname = sub { 'vm-101-disk-0.raw' };
        like(error_of('clone_image', $BASE, 101), qr/already exists/, 'a file that Proxmox does not list');
        ok(-e "$volume/images/101/vm-101-disk-0.raw", 'is kept');
    }

    ok(has('clone', $BASE, undef, ['raw', 'subvol']), 'a container is offered a clone');
    csvctl(failing('', 'csvd is down'));
    like(error_of('clone_image', $BASE, 102), qr/csvd is down/, 'and never gets a qcow2 image instead');
};

done_testing();
