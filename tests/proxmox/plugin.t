#!/usr/bin/perl -T
# The storage plugin for Proxmox VE. A plain directory plays the volume. Proxmox's services run in taint mode, too.

use strict;
use warnings;
no warnings qw(once redefine);

use Fcntl qw(:flock);
use File::Basename qw(dirname);
use File::Path qw(make_path);
use File::Temp qw(tempdir);
use POSIX qw(mkfifo);
use Test::More;

use lib dirname(__FILE__);
use Layer;

$ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
delete @ENV{qw(BASH_ENV CDPATH ENV IFS)};
# They note when a child ends, which interrupts whoever waits for something else.
$SIG{CHLD} = sub { };

Layer::load();
diag(Layer::is_real()
    ? "Proxmox's own storage layer from $ENV{PVE_STORAGE_SOURCE}; its cluster file system is a stand-in"
    : 'STAND-INS for the storage layer of Proxmox VE; PVE_STORAGE_SOURCE names a directory with the real one');

my $PLUGIN = 'PVE::Storage::Custom::CsvfsPlugin';
my $dir = tempdir(CLEANUP => 1);
my $volume = "$dir/volumes/Volume1";
make_path($volume, "$dir/volumes/Volume2");

# Says what is mounted; the `csvctl` below adds to it.
my $mounted = "$dir/mounted";
$PVE::Storage::Custom::CsvfsPlugin::VOLUMES = "$dir/volumes";
$PVE::Storage::Custom::CsvfsPlugin::KEPT = "$dir/kept";
# Only what never responds is tested with the real limit, so that a busy machine changes nothing.
our $ANSWER_S;
*ANSWER_S = *PVE::Storage::Custom::CsvfsPlugin::ANSWER_S;
my $REAL_LIMIT_S = $ANSWER_S;
$ANSWER_S = 60;
*PVE::ProcFSTools::parse_proc_mounts = sub { [map { ['csvfs:Volume1', $_, 'fuseblk.csvfs', 'rw'] } lines($mounted)] };

sub lines {
    my ($path) = @_;
    open(my $file, '<', $path) or return;
    chomp(my @lines = readline($file));
    return @lines;
}

sub write_file {
    my ($path, $text) = @_;
    open(my $file, '>', $path) or die "$path: $!";
    print {$file} $text;
    close($file) or die "$path: $!";
}

# Lets csvctl be a script, and returns the file in which it notes its arguments.
sub csvctl {
    my ($does) = @_;
    write_file("$dir/csvctl", "#!/bin/sh\necho \"\$*\" >>$dir/calls\n$does\n");
    chmod(0755, "$dir/csvctl");
    $PVE::Storage::Custom::CsvfsPlugin::CSVCTL = "$dir/csvctl";
    unlink("$dir/calls");
    return "$dir/calls";
}

sub space_by {
    my ($script) = @_;
    @PVE::Storage::Custom::CsvfsPlugin::SPACE_OF = ('/bin/sh', '-c', $script, 'sh');
}

# Each detached probe holds a FIFO open while it runs.
my @probes;
my $detach = \&PVE::Storage::Custom::CsvfsPlugin::Probe::detach;
*PVE::Storage::Custom::CsvfsPlugin::Probe::detach = sub {
    my ($code, $kept) = @_;
    my $fifo = tempdir(DIR => $dir) . '/running';
    mkfifo($fifo, 0600) or die $!;
    $detach->(sub { open(my $running, '>', $fifo) or die $!; $code->() }, $kept);
    open(my $probe, '<', $fifo) or die $!;
    push @probes, $probe;
};

# The command $BLOCKED waits from block() until unblock(), and then prints the answer.
my $BLOCKED = "flock --shared $dir/answer cat $dir/answer";
open(my $gate, '>', "$dir/answer") or die $!;

sub block { flock($gate, LOCK_EX) or die $! }

# Returns when all probes have ended, so that none of them affects the next check.
sub unblock {
    my ($answer) = @_;
    write_file("$dir/answer", $answer // '');
    flock($gate, LOCK_UN) or die $!;
    readline($_) for splice(@probes);
}

sub entry {
    my ($name) = @_;
    return $PLUGIN->check_config('vol1', { type => 'csvfs', volume => $name }, 1, 1);
}

my $scfg = entry('Volume1');

subtest 'an entry needs the volume only' => sub {
    is($scfg->{path}, $volume, 'path');
    is($scfg->{shared}, 1, 'shared');
    ok(!$PLUGIN->check_config('vol1', { content => 'images' }, 0, 1)->{path}, 'a change of the entry sets no path');
    is(entry($_)->{volume}, $_, "$_ is a name") for 'a', 'Volume-1_b.c', 'x' x 64;
    for my $name ('', '.', '..', '-a', '.a', 'a/b', 'a b', 'a{b}', "a\n", 'x' x 65) {
        ok(!eval { entry($name) }, 'no name: ' . $name =~ s/\n/\\n/r);
        like($@, qr/cannot be a volume here|line feed/, 'and it is said why');
    }
};

subtest 'versions of the storage interface' => sub {
    for my $case ([9, 10], [10, 10], [11, 11], [15, 15], [16, 16], [17, 17], [18, 17]) {
        my ($theirs, $ours) = @$case;
        local *PVE::Storage::APIVER = sub { $theirs };
        is($PLUGIN->api(), $ours, "Proxmox has $theirs");
        ok($PLUGIN->raw_image($scfg, "100/vm-100-$_.raw"), "and $_ is a raw image") for qw(disk-0 state-before);
        ok(!$PLUGIN->raw_image($scfg, 'iso/debian.iso'), 'and a CD is none');
    }
};

subtest 'a node without csvfs' => sub {
    local $PVE::Storage::Custom::CsvfsPlugin::CSVCTL = "$dir/missing";
    ok(!eval { $PLUGIN->activate_storage('vol1', $scfg, {}); 1 }, 'does not activate the storage');
    like($@, qr/csvfs is not installed on this node.*pvesm set vol1 --nodes/, 'with advice');
    is_deeply([glob("$volume/*")], [], 'and writes nothing to the mount point');
};

subtest 'a volume that is not mounted' => sub {
    my $calls = csvctl("echo 'csvctl: Volume1 is offline; bring it online' >&2; exit 1");
    ok(!eval { $PLUGIN->activate_storage('vol1', $scfg, {}); 1 }, 'is not activated');
    like($@, qr/^storage 'vol1': volume Volume1 .*: Volume1 is offline; bring it online$/, 'csvctl says why');
    ok(!eval { $PLUGIN->status('vol1', $scfg, {}); 1 }, 'has no space');
    is_deeply([glob("$volume/*")], [], 'nothing was written into the empty directory');

    is_deeply([lines($calls)], ['volume wait Volume1 --timeout-s 0'], 'pvestatd does not wait for it');

    block();
    csvctl($BLOCKED);
    eval { local $ANSWER_S = $REAL_LIMIT_S; $PLUGIN->activate_storage('vol1', $scfg, {}) };
    like($@, qr/is not mounted/, 'nor for a csvd that hangs');
    unblock();

    write_file($mounted, "$volume\n");
    csvctl('exit 1');
    $PLUGIN->activate_storage('vol1', { %$scfg, content => { images => 1 } }, {});
    ok(-d "$volume/images", 'once mounted, it is activated');
};

subtest 'a volume that falls silent after the probe' => sub {
    local $ANSWER_S = $REAL_LIMIT_S;
    local *PVE::Storage::DirPlugin::activate_storage = sub { system($BLOCKED) };
    block();
    ok(eval { $PLUGIN->activate_storage('vol1', $scfg, {}); 1 }, 'does not block the activation');
    ok(($PLUGIN->status('vol1', $scfg, {}))[3], 'or the status');
    unlink("$dir/kept/Volume1") or die $!;
    $ANSWER_S = 60;
    ok(($PLUGIN->status('vol1', $scfg, {}))[3], 'or the next probe');
    unblock();
};

subtest 'formats' => sub {
    plan(skip_all => 'Proxmox VE 8 has them for all storages together') if !PVE::Storage::DirPlugin->can('get_formats');
    my $has_qcow2 = sub { $PLUGIN->get_formats({ %$scfg, type => 'csvfs', @_ }, 'vol1')->{valid}->{qcow2} };
    ok(!$has_qcow2->(), 'raw alone is offered, so that the web interface selects it');
    ok($has_qcow2->(format => 'qcow2'), 'unless the storage names another format');
    for my $capable ('', '"Volume1"') {
        unlink("$dir/kept/Volume1~snapshots");
        csvctl(qq(echo '{"capable_volumes": [$capable], "unavailable_volumes": {}}'));
        $PLUGIN->activate_storage('vol1', $scfg, {});
        is(!!$has_qcow2->(), !$capable, "or the volume has no snapshots: [$capable]");
    }
    csvctl('exit 1');
};

subtest 'the paths of a subvolume have no links' => sub {
    symlink('Volume1/Sales', "$dir/volumes/Sales") or die $!;
    is(scalar($PLUGIN->filesystem_path(entry('Sales'), '1/vm-1-disk-0.raw')), "$volume/Sales/images/1/vm-1-disk-0.raw");
};

subtest 'space' => sub {
    my @status = $PLUGIN->status('vol1', $scfg, {});
    is(scalar(@status), 4, 'a real file system answers');
    cmp_ok($status[0], '>=', $status[1] + $status[2], 'total, available, used');

    space_by('echo 4096 100 30 40');
    my @last = (409600, 122880, 245760, 1);
    is_deeply([$PLUGIN->status('vol1', $scfg, {})], \@last, 'blocks become bytes');

    # From here on the coordinator answers when the test does.
    block();
    space_by($BLOCKED);
    $ANSWER_S = $REAL_LIMIT_S;
    for my $time (qw(first second)) {
        my @status = $PLUGIN->status('vol1', $scfg, {});
        is_deeply(\@status, \@last, "a silent volume has its last values, $time time");
    }
    my $calls = csvctl('exit 1');
    ok(eval { $PLUGIN->activate_storage('vol1', $scfg, {}); 1 }, 'it stays active');
    ok(!-e $calls, 'and nobody waits for it to be mounted');

    write_file("$dir/kept/Volume1~asked", PVE::Storage::Custom::CsvfsPlugin::Probe::uptime_s() - 31);
    ok(!eval { $PLUGIN->activate_storage('vol1', $scfg, {}); 1 }, 'but not for ever');
    like($@, qr/^volume Volume1 has not responded on this node for 3\d s/, 'with the reason');

    unblock("4096 100 20 30\n");
    block();
    is(($PLUGIN->status('vol1', $scfg, {}))[1], 81920, 'an answer that came late is known');
    unlink("$dir/kept/Volume1") or die $!;
    ok(!defined($PLUGIN->status('vol1', $scfg, {})), 'before the first answer there are no values');
    unblock("4096 100 20 30\n");

    $ANSWER_S = 60;
    space_by('echo "Transport endpoint is not connected"; exit 1');
    ok(!eval { $PLUGIN->status('vol1', $scfg, {}); 1 }, 'a dead mount has no space');
    like($@, qr/^volume Volume1 cannot be used on this node: Transport endpoint/, 'and it is said why');
    space_by('echo 4096 100 30 40');
};

sub snapshots {
    my ($cfg, $volid) = @_;
    open(my $list, '-|', 'qemu-img', 'snapshot', '-l', scalar(PVE::Storage::path($cfg, $volid))) or die $!;
    return join('', readline($list));
}

subtest "with Proxmox's own storage layer" => sub {
    plan(skip_all => 'needs PVE_STORAGE_SOURCE') if !Layer::is_real();
    is_deeply(\@Layer::WARNINGS, [], 'the plugin is loaded without a warning');

    my $text = <<'END';
csvfs: vol1
	volume Volume1
	content images,rootdir,iso,vztmpl,backup,snippets,import

csvfs: bad
	volume a b

END
    my @warnings;
    local $SIG{__WARN__} = sub { push @warnings, @_ };
    my $cfg = PVE::Storage::Plugin->parse_config('storage.cfg', $text);
    like("@warnings", qr/skip section 'bad'.*'a b' cannot be a volume here/, 'a bad name spoils its own entry only');
    @warnings = ();
    # Proxmox adds a storage `local`, which is a directory of this machine.
    delete @{ $cfg->{ids} }{qw(local bad)};
    is($cfg->{ids}->{vol1}->{path}, $volume, 'path of an entry of storage.cfg');
    is($cfg->{ids}->{vol1}->{shared}, 1, 'which is shared');
    my $written = PVE::Storage::Plugin->write_config('storage.cfg', $cfg);
    is_deeply([$written =~ m/^\t(\w+)/mg], [qw(volume content)], 'and is written as it was');

    my $info = PVE::Storage::storage_info($cfg, undef, 1)->{vol1};
    is_deeply([@$info{qw(active shared total)}], [1, 1, 409600], 'pvestatd finds it active');
    ok(-d "$volume/$_", "directory $_") for qw(images dump template/iso template/cache snippets import);

    my $raw = PVE::Storage::vdisk_alloc($cfg, 'vol1', 100, 'raw', undef, 1024);
    my $qcow2 = PVE::Storage::vdisk_alloc($cfg, 'vol1', 100, 'qcow2', undef, 1024);
    is("$raw $qcow2", 'vol1:100/vm-100-disk-0.raw vol1:100/vm-100-disk-0.qcow2', 'images are made');
    is(PVE::Storage::path($cfg, $raw), "$volume/images/100/vm-100-disk-0.raw", 'path of an image');
    my $type = $PLUGIN->api() < 17 ? 'images' : 'vm-vol';
    is_deeply([PVE::Storage::path_to_volume_id($cfg, PVE::Storage::path($cfg, $raw))], [$type, $raw], 'and back');
    my $images = PVE::Storage::vdisk_list($cfg, 'vol1', 100)->{vol1};
    is_deeply({ map { @$_{qw(volid size)} } @$images }, { $raw => 1 << 20, $qcow2 => 1 << 20 }, 'images are listed');

    is_deeply([keys %{ $info->{format}->[0] }], ['raw'], 'although the web interface offers only raw');

    PVE::Storage::volume_resize($cfg, $_, 2 << 20, 0) for $raw, $qcow2;
    is_deeply([map { scalar(PVE::Storage::volume_size_info($cfg, $_)) } $raw, $qcow2], [(2 << 20) x 2], 'and grow');

    ok(!PVE::Storage::volume_has_feature($cfg, 'snapshot', $raw), 'a raw image has no snapshots');
    ok(PVE::Storage::volume_has_feature($cfg, 'snapshot', $qcow2), 'a qcow2 image has');
    PVE::Storage::volume_snapshot($cfg, $qcow2, 'before');
    like(snapshots($cfg, $qcow2), qr/ before /, 'one is made');
    PVE::Storage::volume_snapshot_rollback($cfg, $qcow2, 'before');
    PVE::Storage::volume_snapshot_delete($cfg, $qcow2, 'before');
    is(snapshots($cfg, $qcow2), '', 'and removed');

    if ($PLUGIN->options()->{'snapshot-as-volume-chain'}) {
        local $cfg->{ids}->{vol1}->{'snapshot-as-volume-chain'} = 1;
        PVE::Storage::volume_snapshot($cfg, $qcow2, 'before');
        ok(-e "$volume/images/100/snap-before-vm-100-disk-0.qcow2", 'a snapshot can be a file of its own');
        PVE::Storage::volume_snapshot_delete($cfg, $qcow2, 'before');
        ok(!-e "$volume/images/100/snap-before-vm-100-disk-0.qcow2", 'which is removed as well');
    }

    PVE::Storage::volume_resize($cfg, $qcow2, 2 << 40, 0);
    cmp_ok(-s PVE::Storage::path($cfg, $qcow2), '<', 1 << 20, 'nothing is preallocated for 2 TiB');

    PVE::Storage::vdisk_free($cfg, $_) for $raw, $qcow2;
    is_deeply(PVE::Storage::vdisk_list($cfg, 'vol1', 100)->{vol1}, [], 'images are removed');
    is_deeply(\@warnings, [], 'nothing of it gave a warning');
};

subtest 'a raw image is a block device where that is wanted' => sub {
    plan(skip_all => 'before Proxmox VE 9 nobody asks') if !PVE::Storage::DirPlugin->can('qemu_blockdev_options');
    my ($name, $scfg) = ('101/vm-101-disk-0.raw', { path => $volume, volume => 'Volume1' });
    my $image = "$volume/images/$name";
    make_path(dirname($image));
    write_file($image, '');
    my $given = sub { join(' ', @{ $PLUGIN->qemu_blockdev_options($scfg, 'vol1', $name, '10.0', {}) }{qw(driver filename)}) };
    my $calls = csvctl('echo /dev/mapper/csvfs-Volume1-12');
    is($given->(), "file $image", 'not by default');
    $scfg->{'csvfs-attach'} = 1;
    is($given->(), 'host_device /dev/mapper/csvfs-Volume1-12', 'with the option');
    $PLUGIN->deactivate_volume('vol1', $scfg, $name);
    is_deeply([lines($calls)], ["disk attach --shared $image", "disk detach $image"], 'until its guest has ended');

    truncate($image, 528 << 10) or die $!;
    is($given->(), "file $image", 'EFI variables stay a file');
    truncate($image, 0) or die $!;

    csvctl('echo "it is in use by kvm" >&2; exit 1');
    ok(!eval { $PLUGIN->volume_resize($scfg, 'vol1', $name, 1 << 20, 1); 1 } && $@ =~ /in use/, 'it does not grow under a guest');
    csvctl('echo "it is sparse" >&2; exit 1');
    local $SIG{__WARN__} = sub { like($_[0], qr/used as a file: it is sparse/, 'the reason is told') };
    is($given->(), "file $image", 'one that cannot be attached stays a file');
};

done_testing();
