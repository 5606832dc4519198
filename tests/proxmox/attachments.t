#!/usr/bin/perl -T
# The plugin detaches the devices that Proxmox leaves behind, and no others. A script plays csvctl: each file in a
# directory is an attached device, and contains whether it is open.

use strict;
use warnings;
no warnings qw(once redefine);

use Fcntl qw(:flock);
use File::Basename qw(basename dirname);
use File::Path qw(make_path remove_tree);
use File::Temp qw(tempdir);
use IO::Select;
use POSIX qw(mkfifo);
use Test::More;
use Time::HiRes qw(sleep);

use lib dirname(__FILE__);
use Layer;

$ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
delete @ENV{qw(BASH_ENV CDPATH ENV IFS)};
Layer::load();
plan(skip_all => 'Proxmox VE 8 attaches no disks') if !PVE::Storage::DirPlugin->can('qemu_blockdev_options');

my $PLUGIN = 'PVE::Storage::Custom::CsvfsPlugin';
my $dir = tempdir(CLEANUP => 1);
my $scfg = { type => 'csvfs', volume => 'Volume1', path => "$dir/Volume1", 'csvfs-attach' => 1 };
my ($DISK, $OTHER) = map { "100/vm-100-disk-$_.raw" } 0, 1;
my $RECORDS = "$dir/kept/Volume1~attached";
$PVE::Storage::Custom::CsvfsPlugin::CSVCTL = "$dir/csvctl";
$PVE::Storage::Custom::CsvfsPlugin::KEPT = "$dir/kept";
*PVE::ProcFSTools::parse_proc_mounts = sub { [['csvfs:Volume1', $scfg->{path}, 'fuseblk.csvfs']] };

my (@warnings, @renamed);
$SIG{__WARN__} = sub { push @warnings, @_ };
*PVE::Storage::DirPlugin::activate_volume = sub { return 1 };
*PVE::Storage::DirPlugin::create_base = *PVE::Storage::DirPlugin::rename_volume = sub { push @renamed, attached() };

sub write_file {
    my ($path, $text) = @_;
    make_path(dirname($path));
    open(my $file, '>', $path) or die "$path: $!";
    print {$file} $text;
    close($file) or die "$path: $!";
}

# The argument is a shell command that runs before each detach.
sub csvctl {
    write_file("$dir/csvctl", "#!/bin/sh\ncd $dir/devices\nbefore_detach() { $_[0]; }\n" . <<'END');
for path; do :; done
name=$(basename "$path" .raw | sed 's/^vm-/csvfs-vm-/')
case $2 in
    attach) [ -e "$name" ] || echo false >"$name"; echo "/dev/mapper/$name" ;;
    detach)
        before_detach
        if grep -qs true "$name"; then echo "csvctl: /dev/mapper/$name is in use by kvm" >&2; exit 1; fi
        rm -f "$name" ;;
    list) echo "[$(for name in $(ls); do echo "{\"device\":\"/dev/mapper/$name\",\"open\":$(cat "$name")}"; done | paste -sd,)]" ;;
esac
END
    chmod(0755, "$dir/csvctl");
}

sub device { return 'csvfs-' . basename($_[0], '.raw') }
sub attached { return [map { basename($_) } glob("$dir/devices/*")] }
sub set_open { write_file("$dir/devices/" . device($_[0]), $_[1]) }
sub attach { return $PLUGIN->qemu_blockdev_options($scfg, 'vol1', $_[0], '10.0', {}) }
sub activate { return $PLUGIN->activate_volume('vol1', $scfg, $DISK, undef, {}) }

# As `qm showcmd` does, or a task that clones a running guest.
sub attach_and_exit {
    my $pid = fork() // die $!;
    if (!$pid) {
        eval { attach($_) for @_ };
        POSIX::_exit($@ ? 1 : 0);
    }
    waitpid($pid, 0);
    die "the disk was not attached\n" if $?;
}

sub eventually {
    my ($is_done) = @_;
    for (1 .. 1200) { return 1 if $is_done->(); sleep(0.05) }
    return 0;
}

sub case {
    my ($name, $code) = @_;
    remove_tree("$dir/devices", "$dir/kept");
    make_path("$dir/devices");
    write_file("$scfg->{path}/images/$_", '') for $DISK, $OTHER;
    (@warnings, @renamed) = ();
    csvctl(':');
    subtest($name => sub { $code->(); is_deeply(\@warnings, [], 'no other warnings') });
}

case 'a leftover device' => sub {
    attach_and_exit($DISK);
    is_deeply(attached(), [device($DISK)], 'outlives its task');
    ok(activate(), 'until a volume is activated');
    is_deeply(attached(), [], 'which detaches it');
    set_open($DISK, 'false');
    attach_and_exit($OTHER);
    activate();
    is_deeply(attached(), [device($DISK)], 'one that an administrator has attached stays');
};

case 'a guest that is starting' => sub {
    attach($DISK);
    attach_and_exit($DISK);
    activate();
    is_deeply(attached(), [device($DISK)], 'keeps its device, even after `qm showcmd`');
    my $later_s = PVE::Storage::Custom::CsvfsPlugin::Attachments::uptime_s() + 3600;
    local *PVE::Storage::Custom::CsvfsPlugin::Attachments::uptime_s = sub { $later_s };
    activate();
    is_deeply(attached(), [], 'but not forever');
};

case 'a disk that is plugged and unplugged by a process that keeps running' => sub {
    attach($DISK);
    for my $is_open (qw(true false)) {
        set_open($DISK, $is_open);
        activate();
    }
    is_deeply(attached(), [device($DISK)], "survives udev's probe");
    utime(time() - 31, time() - 31, "$RECORDS/" . device($DISK)) or die $!;
    set_open($DISK, 'true');
    activate();
    is_deeply(attached(), [device($DISK)], 'stays while it is open');
    set_open($DISK, 'false');
    activate();
    is_deeply(attached(), [], 'and no longer');
};

case 'records' => sub {
    attach($DISK);
    $PLUGIN->deactivate_volume('vol1', $scfg, $DISK);
    activate();
    ok(!-e "$RECORDS/" . device($DISK), 'that of a detached device is removed');
    set_open($DISK, 'false');
    write_file("$RECORDS/" . device($DISK), "$$ 1 " . PVE::Storage::Custom::CsvfsPlugin::Attachments::uptime_s() . "\ntorn");
    open(my $lock, '<', "$RECORDS/lock") or die $!;
    flock($lock, LOCK_SH) or die $!;
    activate();
    is_deeply(attached(), [device($DISK)], 'none counts while another process attaches');
    close($lock);
    activate();
    is_deeply(attached(), [], 'a reused PID is no claim');
};

case 'a device that cannot be detached' => sub {
    attach_and_exit($DISK, $OTHER);
    csvctl('case $name in *-0) echo broken >&2; exit 1 ;; esac');
    ok(activate(), 'does not fail the activation');
    like(shift(@warnings), qr/cannot detach unused disks.*broken/, 'is reported');
    is_deeply(attached(), [device($DISK)], 'does not keep others attached');
    csvctl(':');
    activate();
    is_deeply(attached(), [], 'and is tried again');
};

case 'renaming' => sub {
    my %calls = (create_base => ['vol1', $scfg, $DISK], rename_volume => [$scfg, 'vol1', $DISK, 101]);
    for my $method (sort keys %calls) {
        @renamed = ();
        set_open($DISK, 'true');
        ok(!eval { $PLUGIN->$method(@{ $calls{$method} }); 1 } && $@ =~ m/^cannot .*in use by kvm/, "$method refuses an open disk");
        set_open($DISK, 'false');
        $PLUGIN->$method(@{ $calls{$method} });
        is_deeply(\@renamed, [[]], 'and detaches an unused one first');
    }
};

case 'pvestatd' => sub {
    attach_and_exit($DISK);
    mkfifo("$dir/volume-resumes", 0600) or die $!;
    csvctl("timeout 120 cat $dir/volume-resumes");
    pipe(my $reader, my $writer) or die $!;
    $PLUGIN->status('vol1', $scfg, {});
    is_deeply(attached(), [device($DISK)], 'does not wait for a paused volume');
    close($writer);
    ok(IO::Select->new($reader)->can_read(60), 'its files are not kept open');
    write_file("$dir/volume-resumes", '');
    ok(eventually(sub { !-e "$RECORDS/" . device($DISK) }), 'the release finishes in the background');
    is_deeply(attached(), [], 'and the device is detached');
};

done_testing();
