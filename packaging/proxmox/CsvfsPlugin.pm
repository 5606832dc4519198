package PVE::Storage::Custom::CsvfsPlugin;

# A cluster volume as a storage of Proxmox VE. To Proxmox it is a directory that all nodes share, so DirPlugin handles
# images, snapshots, templates and backups. This file knows what is different: where the volume is, when it is there,
# and that it may keep whoever asks waiting while its coordinator changes.
#
# Proxmox's pvestatd calls activate_storage() and status() every ten seconds, one storage after the other, so neither
# of them may wait for a volume that is silent.

use strict;
use warnings;

use IO::Select;
use Time::HiRes qw(time);

use PVE::ProcFSTools;
use PVE::Storage::DirPlugin;
use PVE::Tools qw(run_command);

use base qw(PVE::Storage::DirPlugin);

# Versions of Proxmox's storage interface: that of Proxmox VE 8.0, and the newest that this file was written for.
use constant {
    API_OLDEST => 10,
    API_NEWEST => 15,
};

# An answer that takes longer is not waited for.
use constant ANSWER_S => 0.5;
# How long a volume that is not mounted is waited for. At boot csv-volumes.service has waited before guests start.
use constant MOUNT_S => 5;

# Tests put others in their place.
our $VOLUMES = '/ClusterStorage';
our $KEPT = '/run/csv-proxmox';
our $CSVCTL = '/usr/bin/csvctl';
our @SPACE_OF = ('/usr/bin/stat', '--file-system', '--format=%S %b %a %f');

# A newer Proxmox decides by itself whether it still takes the answer.
sub api {
    my $theirs = PVE::Storage->APIVER;
    return API_OLDEST if $theirs < API_OLDEST;
    return $theirs < API_NEWEST ? $theirs : API_NEWEST;
}

sub type {
    return 'csvfs';
}

sub plugindata {
    my ($class) = @_;

    my $data = $class->SUPER::plugindata();
    # As on Proxmox's own network storages, a container gets an image and no directory.
    delete $data->{format}->[0]->{subvol};
    return $data;
}

# Proxmox stops working altogether when two plugins declare one property, and that of GlusterFS has a `volume` too.
sub properties {
    my ($class) = @_;

    my @others = grep { $_ ne $class } values %{ $class->private()->{plugins} };
    my %own = (
        volume => { description => 'Name of the volume.', type => 'string' },
        'csvfs-attach' => { description => 'Attach raw images to guests as kernel block devices.', type => 'boolean' },
    );
    delete $own{volume} if grep { $_->properties()->{volume} } @others;
    return \%own;
}

sub options {
    my ($class) = @_;

    my $options = $class->SUPER::options();
    # All of this follows from the volume.
    delete @{$options}{qw(path shared is_mountpoint mkdir create-base-path)};
    return { %$options, volume => { fixed => 1 }, 'csvfs-attach' => { optional => 1 } };
}

# Also called for each entry that is read from storage.cfg, with $create set. What is added here is never written
# there, since options() does not have it.
sub check_config {
    my ($class, $storeid, $config, $create, $skip_schema) = @_;

    # That of DirPlugin would insist on a path.
    my $checked = $class->PVE::Storage::Plugin::check_config($storeid, $config, $create, $skip_schema);
    return $checked if !$create;

    $checked->{volume} = volume_name($checked->{volume});
    $checked->{path} = "$VOLUMES/$checked->{volume}";
    $checked->{shared} = 1;
    return $checked;
}

# csvfs takes more names than these. Proxmox allows no other characters in the path of a directory, and finds no
# images below some of them.
sub volume_name {
    my ($name) = @_;

    return $1 if $name =~ m/\A([A-Za-z0-9_\@][A-Za-z0-9_\@.-]{0,63})\z/;
    die "'$name' cannot be a volume here: Proxmox VE allows up to 64 letters, digits, '-', '_', '.' and '\@', and no"
        . " leading '-' or '.'\n";
}

sub activate_storage {
    my ($class, $storeid, $scfg, $cache) = @_;

    my $space = eval { ask($scfg) };
    if ($@) {
        wait_for_mount($storeid, $scfg, $cache);
        $space = ask($scfg);
    }
    # The coordinator is changing. The volume stays active, since guests wait for it too instead of failing.
    return if !$space;

    $class->SUPER::activate_storage($storeid, $scfg, $cache);
}

sub status {
    my ($class, $storeid, $scfg, $cache) = @_;

    my $space = ask($scfg) // last_answer($scfg) // return undef;
    my ($block, $total, $available, $free) = @$space;
    return ($total * $block, $available * $block, ($total - $free) * $block, 1);
}

# Proxmox VE 9 asks this for each disk that it gives to a QEMU. Everything else that it does goes to the image's file.
sub qemu_blockdev_options {
    my ($class, $scfg, $storeid, $volname, @more) = @_;

    my $file = $class->SUPER::qemu_blockdev_options($scfg, $storeid, $volname, @more);
    return $file if !$scfg->{'csvfs-attach'} || !can_be_attached($volname);

    # Both ends of a migration have it, and Proxmox itself sees to it that a guest runs once.
    my $said = eval { csvctl_disk('attach', '--shared', $file->{filename}) } // '';
    return { driver => 'host_device', filename => $1 } if $said =~ m!^(/dev/mapper/\S+)$!m;
    warn "$storeid:$volname is used as a file: $@";
    return $file;
}

sub deactivate_volume {
    my ($class, $storeid, $scfg, $volname) = @_;

    # Proxmox also says this after a copy of a disk whose guest goes on.
    eval { $class->detach($scfg, $volname); 1 } or $@ =~ m/is in use by/ or die $@;
    return;
}

# A device keeps the size that it was made with.
sub volume_resize {
    my ($class, $scfg, $storeid, $volname, @more) = @_;

    $class->detach($scfg, $volname);
    return $class->SUPER::volume_resize($scfg, $storeid, $volname, @more);
}

sub free_image {
    my ($class, $storeid, $scfg, $volname, @more) = @_;

    $class->detach($scfg, $volname);
    return $class->SUPER::free_image($storeid, $scfg, $volname, @more);
}

# Dies when a guest has the disk. The option may have been switched off since it was attached.
sub detach {
    my ($class, $scfg, $volname) = @_;

    return if !defined($scfg->{'csvfs-attach'}) || !can_be_attached($volname);
    csvctl_disk('detach', scalar($class->filesystem_path($scfg, $volname)));
}

sub can_be_attached {
    my ($volname) = @_;
    return $volname =~ m!/vm-\d+-disk-\d+\.raw\z!;
}

sub csvctl_disk {
    my (@arguments) = @_;

    my $said = '';
    my $keep = sub { $said .= "$_[0]\n" };
    eval { run_command([$CSVCTL, 'disk', @arguments], outfunc => $keep, errfunc => $keep); 1 } or die $said || $@;
    return $said;
}

# Asks the volume for its space, which is a sign of life too. Returns undef when the answer takes too long, and dies
# when the volume cannot be used on this node.
#
# A process that waits for such an answer cannot always be killed, and Proxmox's own df() then waits with it. Here
# nobody waits for the process that asks. There is one at a time, and last_answer() finds what it was told late.
sub ask {
    my ($scfg) = @_;

    my $mounts = PVE::ProcFSTools::parse_proc_mounts();
    die "volume $scfg->{volume} is not mounted at $scfg->{path}; run `csvctl volume list` to see why\n"
        if !grep { $_->[1] eq $scfg->{path} && $_->[2] =~ /^fuse(blk)?\.csvfs$/ } @$mounts;

    my $script = <<'END';
file=$1 limit=$2; shift 2
exec 9>>"$file~lock" && flock --wait "$limit" 9 || exit
{
    if answer=$("$@" 2>&1); then echo "$answer" >"$file~new" && mv "$file~new" "$file"; fi
    echo "$answer"
} 2>/dev/null &
END
    mkdir $KEPT;
    my @asked = (kept_in($scfg), ANSWER_S, @SPACE_OF, $scfg->{path});
    open(my $answers, '-|', '/bin/sh', '-c', $script, 'sh', @asked) or die "cannot run /bin/sh - $!\n";
    my $answer = line_within($answers, ANSWER_S);
    close($answers);

    return undef if !defined($answer);
    return numbers($answer) // die "volume $scfg->{volume} cannot be used on this node: $answer";
}

sub line_within {
    my ($handle, $limit_s) = @_;

    my $end = time() + $limit_s;
    while ((my $left_s = $end - time()) > 0) {
        # Returns early at a signal, and there is one: the shell that has started the question ends before the answer.
        return readline($handle) if IO::Select->new($handle)->can_read($left_s);
    }
    return undef;
}

sub last_answer {
    my ($scfg) = @_;

    open(my $file, '<', kept_in($scfg)) or return undef;
    return numbers(readline($file) // '');
}

sub kept_in {
    my ($scfg) = @_;
    return "$KEPT/$scfg->{volume}";
}

sub numbers {
    my ($line) = @_;
    return $line =~ m/\A(\d+) (\d+) (\d+) (\d+)\n\z/ ? [$1, $2, $3, $4] : undef;
}

sub wait_for_mount {
    my ($storeid, $scfg, $cache) = @_;

    # pvestatd asks for all storages with one $cache: where no volume is mounted, it waits for the first one only.
    my $limit_s = $cache->{'csvfs-waited'}++ ? 0 : MOUNT_S;
    my $said = '';
    my $keep = sub { $said .= "$_[0]\n" };
    eval {
        my $command = [$CSVCTL, 'volume', 'wait', $scfg->{volume}, '--timeout-s', $limit_s];
        run_command($command, timeout => $limit_s + 5, outfunc => sub { }, errfunc => $keep);
    };
    return if !$@;
    $said =~ s/^csvctl: //;
    die "storage '$storeid': volume $scfg->{volume} cannot be used on this node: " . ($said || $@);
}

1;
