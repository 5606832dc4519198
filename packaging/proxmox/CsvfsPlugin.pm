package PVE::Storage::Custom::CsvfsPlugin;

# A cluster volume as a storage of Proxmox VE. To Proxmox it is a directory that all nodes share, so DirPlugin handles
# images, qcow2 snapshots, templates and backups. This file knows what is different: where the volume is, when it is
# there, that it may keep whoever asks waiting while its coordinator changes, and that raw images can have snapshots
# and clones (see RawImage below) and be attached as block devices (see Attachments at the end).
#
# Proxmox's pvestatd calls activate_storage() and status() every ten seconds, one storage after the other, so neither
# of them may wait for a volume that is silent.

use strict;
use warnings;

use File::Basename qw(dirname);

use PVE::ProcFSTools;
use PVE::Storage::DirPlugin;
use PVE::Tools qw(run_command);

use base qw(PVE::Storage::DirPlugin);

# Versions of Proxmox's storage interface: that of Proxmox VE 8.0, and the newest that this file was written for.
use constant {
    API_OLDEST => 10,
    API_NEWEST => 17,
};

use constant RAW_IMAGE => __PACKAGE__ . '::RawImage';
use constant ATTACHMENTS => __PACKAGE__ . '::Attachments';
use constant PROBE => __PACKAGE__ . '::Probe';

# Tests put others in their place.
our $VOLUMES = '/ClusterStorage';
our $KEPT = '/run/csv-proxmox';
our $CSVCTL = '/usr/bin/csvctl';
# No caller waits longer for a volume to respond.
our $ANSWER_S = 0.5;
# Without a coordinator, csvfs answers statfs(2), and stat(2) of the root, from memory. Only a lookup proves that it has one.
our @SPACE_OF = ('/bin/sh', '-c', <<'END', 'sh');
error=$(LC_ALL=C stat --printf= "$1/.probe-$$" 2>&1)
case $error in '' | *'No such file or directory') stat --file-system --format='%S %b %a %f' "$1" ;; *) echo "$error" ;; esac
END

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
    # Proxmox VE 8 has no get_formats(). After the registration, it calls this only for the web interface, which leaves the
    # choice to the storage's `format` if there is just one.
    $data->{format}->[0] = { raw => 1 } if $class->private()->{plugindata}->{csvfs};
    return $data;
}

# The web interface preselects qcow2 wherever it is offered, and qcow2 images have no csvfs snapshots or clones.
sub get_formats {
    my ($class, $scfg, @more) = @_;

    my $formats = $class->SUPER::get_formats($scfg, @more);
    return $formats if $formats->{default} ne 'raw' || PROBE->new($scfg)->lacks_snapshots();
    return { %$formats, valid => { raw => 1 } };
}

# Proxmox lists only the formats that are offered, but the others may exist: cloud-init disks are always qcow2.
sub list_images {
    my ($class, $storeid, $scfg, @more) = @_;
    return $class->SUPER::list_images($storeid, { %$scfg, format => 'qcow2' }, @more);
}

# Proxmox's default, `metadata`, syncs a qcow2 image eight times per GiB, and so exceeds Proxmox's own time limits.
sub thin_by_default {
    my ($scfg) = @_;
    return { %$scfg, preallocation => $scfg->{preallocation} // 'off' };
}

sub alloc_image {
    my ($class, $storeid, $scfg, @more) = @_;
    return $class->SUPER::alloc_image($storeid, thin_by_default($scfg), @more);
}

# Proxmox resolves symbolic links before it looks for the storage of a path.
sub get_subdir {
    my ($class, $scfg, @more) = @_;
    return $class->SUPER::get_subdir({ %$scfg, path => join('/', dirname($scfg->{path}), mounted_as($scfg)) }, @more);
}

# Proxmox stops working altogether when two plugins declare one property, and that of GlusterFS has a `volume` too.
sub properties {
    my ($class) = @_;

    my @others = grep { $_ ne $class } values %{ $class->private()->{plugins} };
    my %own = (
        volume => { description => 'Name of the volume.', type => 'string' },
        'csvfs-attach' => { description => 'Attach raw images to guests as kernel block devices.', type => 'boolean' },
        'csvfs-reset-after' => {
            description => 'Reset a node with HA guests that alone has been without the volume for this many seconds, at'
                . ' least 30. 0 never does.',
            type => 'integer',
            minimum => 0,
            default => 120,
        },
    );
    delete $own{volume} if grep { $_->properties()->{volume} } @others;
    return \%own;
}

sub options {
    my ($class) = @_;

    my $options = $class->SUPER::options();
    # All of this follows from the volume.
    delete @{$options}{qw(path shared is_mountpoint mkdir create-base-path)};
    return { %$options, volume => { fixed => 1 }, map { $_ => { optional => 1 } } qw(csvfs-attach csvfs-reset-after) };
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

    explain_missing_mount($storeid, $scfg) if !is_mounted($scfg);
    # A volume that is briefly silent stays active, since guests wait for it too instead of failing.
    PROBE->new($scfg)->space(sub { $class->SUPER::activate_storage($storeid, $scfg, $cache) });
    return;
}

sub status {
    my ($class, $storeid, $scfg, $cache) = @_;

    ATTACHMENTS->new($scfg)->release_idle_in_background();
    my $space = PROBE->new($scfg)->space() // return undef;
    my ($block, $total, $available, $free) = @$space;
    return ($total * $block, $available * $block, ($total - $free) * $block, 1);
}

# Proxmox VE 9 asks this for each disk that it gives to a QEMU. Everything else that it does goes to the image's file.
sub qemu_blockdev_options {
    my ($class, $scfg, $storeid, $volname, $machine, $options, @more) = @_;

    my $file = $class->SUPER::qemu_blockdev_options($scfg, $storeid, $volname, $machine, $options, @more);
    return $file if !$scfg->{'csvfs-attach'} || !can_be_attached($volname) || $options->{'snapshot-name'};
    # EFI variables cannot have `werror=stop`, which an attached disk needs. Only their size tells them from a disk.
    return $file if grep { $_ << 10 == (-s $file->{filename} || 0) } 128, 528;

    my $device = eval { ATTACHMENTS->new($scfg)->attach($file->{filename}) };
    return { driver => 'host_device', filename => $device } if $device;
    warn "$storeid:$volname is used as a file: $@";
    return $file;
}

# Proxmox calls this before it gives the image's file to qemu-img, which a leftover device would lock out.
sub activate_volume {
    my ($class, $storeid, $scfg, @more) = @_;

    eval { ATTACHMENTS->new($scfg)->release_idle(); 1 }
        or warn "storage '$storeid': cannot detach unused disks; see `csvctl disk list`: $@";
    return $class->SUPER::activate_volume($storeid, $scfg, @more);
}

sub deactivate_volume {
    my ($class, $storeid, $scfg, $volname, $snap) = @_;

    # A snapshot is never attached, and the disk's device may be about to be opened.
    return if $snap;
    # Proxmox also says this after a copy of a disk whose guest goes on.
    eval { $class->detach($scfg, $volname); 1 } or $@ =~ m/is in use by/ or die $@;
    return;
}

# A device keeps the size that it was made with.
sub volume_resize {
    my ($class, $scfg, $storeid, $volname, @more) = @_;

    $class->detach($scfg, $volname);
    return $class->SUPER::volume_resize(thin_by_default($scfg), $storeid, $volname, @more);
}

# The image is removed last: after a failure Proxmox still lists it, and removing it again finishes the work.
sub free_image {
    my ($class, $storeid, $scfg, $volname, @more) = @_;

    $class->detach($scfg, $volname);
    if (my $image = $class->raw_image($scfg, $volname)) {
        attempt("remove $storeid:$volname", sub { $image->delete_all_snapshots() });
    }
    return $class->SUPER::free_image($storeid, $scfg, $volname, @more);
}

# Returns undef for everything that DirPlugin handles alone. ISO images and backups have the format `raw` too. From version 17
# of the interface on, the type of a guest's image is no longer `images`.
sub raw_image {
    my ($class, $scfg, $volname) = @_;

    my ($type, $format) = ($class->parse_volname($volname))[0, 6];
    return undef if $type !~ m/\A(?:images|vm-vol|vm-state|ct-vol)\z/ || $format ne 'raw';
    return RAW_IMAGE->new($scfg, scalar($class->SUPER::filesystem_path($scfg, $volname)));
}

sub attempt {
    my ($action, $code) = @_;

    eval { $code->(); 1 } or die "cannot $action: $@";
    return undef;
}

sub filesystem_path {
    my ($class, $scfg, $volname, $snap) = @_;

    my $image = $snap && $class->raw_image($scfg, $volname)
        or return $class->SUPER::filesystem_path($scfg, $volname, $snap);
    my (undef, @owner_and_type) = $class->SUPER::filesystem_path($scfg, $volname);
    my $path;
    attempt("read snapshot '$snap' of $volname", sub { $path = $image->path_in($snap) });
    return wantarray ? ($path, @owner_and_type) : $path;
}

# The last reply of volume_has_feature() to `clone`, by the path of the image.
my %offers_raw_clone;

sub volume_has_feature {
    my ($class, $scfg, $feature, $storeid, $volname, $snap, $running, $options, @more) = @_;

    my $inherited = $class->SUPER::volume_has_feature($scfg, $feature, $storeid, $volname, $snap, $running, $options, @more);
    my $image = $class->raw_image($scfg, $volname) or return $inherited;
    my $is_base = ($class->parse_volname($volname))[5];
    # No clone of a guest's present state: Proxmox would clone its disks at different instants.
    my %added = (snapshot => !$is_base, copy => $snap, clone => $snap || $is_base);
    return $inherited if !$added{$feature};

    my $can_share = $image->can_share_blocks();
    return $can_share || $inherited if $feature ne 'clone';
    $offers_raw_clone{ $image->path() } = $can_share;
    return $inherited if !$can_share;
    return (grep { $_ eq 'raw' } @{ $options->{valid_target_formats} // ['raw'] }) ? 1 : 0;
}

# Proxmox calls this for one disk after the other, while the guest is paused or frozen.
sub volume_snapshot {
    my ($class, $scfg, $storeid, $volname, $snap, @more) = @_;

    my $image = $class->raw_image($scfg, $volname)
        or return $class->SUPER::volume_snapshot(thin_by_default($scfg), $storeid, $volname, $snap, @more);
    return attempt("take snapshot '$snap' of $storeid:$volname", sub { $image->take_snapshot($snap) });
}

# Only containers use this. Their snapshots are mounted without replaying the journal, so it must be empty.
sub volume_snapshot_needs_fsfreeze {
    return 1;
}

# Proxmox checks all disks before it stops the guest, so an open image is no obstacle yet. Nor are newer snapshots.
sub volume_rollback_is_possible {
    my ($class, $scfg, $storeid, $volname, $snap, @more) = @_;

    my $image = $class->raw_image($scfg, $volname)
        or return $class->SUPER::volume_rollback_is_possible($scfg, $storeid, $volname, $snap, @more);
    attempt("roll back $storeid:$volname to '$snap'", sub { $image->check_restorable($snap) });
    return 1;
}

sub volume_snapshot_rollback {
    my ($class, $scfg, $storeid, $volname, $snap, @more) = @_;

    my $image = $class->raw_image($scfg, $volname)
        or return $class->SUPER::volume_snapshot_rollback(thin_by_default($scfg), $storeid, $volname, $snap, @more);
    # A guest that has crashed leaves its device behind, which keeps the image open.
    return undef if eval { $class->detach($scfg, $volname); $image->restore($snap); 1 };
    # That is true only of this disk. Proxmox joins the lines.
    my $why = $@ =~ s/\s*Nothing was changed\.//r =~ s/\.?\s*\z/.\n/r;
    die "cannot roll back $storeid:$volname to '$snap': $why"
        . "Other disks of the guest may already be rolled back. Fix the cause, run `qm unlock` or `pct unlock`, and repeat"
        . " the rollback before you start the guest. `csvctl disk list` shows on each node whether the image is attached.\n";
}

sub volume_snapshot_delete {
    my ($class, $scfg, $storeid, $volname, $snap, @more) = @_;

    my $image = $class->raw_image($scfg, $volname)
        or return $class->SUPER::volume_snapshot_delete($scfg, $storeid, $volname, $snap, @more);
    return attempt("delete snapshot '$snap' of $storeid:$volname", sub { $image->delete_snapshot($snap) });
}

# Proxmox needs this only for chains of qcow2 files.
sub rename_snapshot {
    my ($class, $scfg, $storeid, $volname, $snap, @more) = @_;

    die "cannot rename snapshot '$snap' of $storeid:$volname: csvfs snapshots keep their names; take a new snapshot instead\n"
        if $class->raw_image($scfg, $volname);
    return $class->SUPER::rename_snapshot($scfg, $storeid, $volname, $snap, @more);
}

# This and create_base() rename the image, whose snapshots are tied to its path. Proxmox refuses both for the snapshots
# that it knows, so these checks find those that it has forgotten, as after `qm delsnapshot --force`.
sub rename_volume {
    my ($class, $scfg, $storeid, $volname, @more) = @_;

    if (my $image = $class->raw_image($scfg, $volname)) {
        attempt("reassign $storeid:$volname", sub { $image->check_no_snapshots(); $class->detach($scfg, $volname) });
    }
    return $class->SUPER::rename_volume($scfg, $storeid, $volname, @more);
}

sub create_base {
    my ($class, $storeid, $scfg, $volname, @more) = @_;

    if (my $image = $class->raw_image($scfg, $volname)) {
        my $prepare = sub { $image->check_no_snapshots(); $class->detach($scfg, $volname) };
        attempt("convert $storeid:$volname to a template", $prepare);
    }
    return $class->SUPER::create_base($storeid, $scfg, $volname, @more);
}

# The clone does not need its source afterwards, so its name does not refer to it.
sub clone_image {
    my ($class, $scfg, $storeid, $volname, $vmid, $snap, @more) = @_;

    my $image = $class->raw_image($scfg, $volname);
    # DirPlugin creates a qcow2 image, which a container cannot use. Once a raw one was offered, a failure is an error.
    return $class->SUPER::clone_image(thin_by_default($scfg), $storeid, $volname, $vmid, $snap, @more)
        if !$image || !($snap || $offers_raw_clone{ $image->path() } || $image->can_share_blocks());

    my $clone = "$vmid/" . $class->find_free_diskname($storeid, $scfg, $vmid, 'raw', 1);
    my $target = $class->filesystem_path($scfg, $clone);
    attempt("clone $storeid:$volname for guest $vmid", sub { $image->clone_to($target, $snap) });
    return $clone;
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

# The name of the volume's mount point, followed by that of the subvolume if the storage is one. A subvolume or a new name
# is a link to a link. Unlike realpath, this does not access the volume.
sub mounted_as {
    my ($scfg) = @_;

    my ($parent, @names) = (dirname($scfg->{path}), $scfg->{volume});
    splice(@names, 0, 1, (readlink("$parent/$names[0]") // $names[0]) =~ m{([^/]+)}g) for 1 .. 3;
    return @names;
}

sub is_mounted {
    my ($scfg) = @_;

    my $point = dirname($scfg->{path}) . '/' . (mounted_as($scfg))[0];
    return scalar(grep { $_->[1] eq $point && $_->[2] =~ /^fuse(blk)?\.csvfs$/ } @{ PVE::ProcFSTools::parse_proc_mounts() });
}

sub check_mounted {
    my ($scfg) = @_;
    return if is_mounted($scfg);
    die "volume $scfg->{volume} is not mounted at $scfg->{path}; check its state and its exact path with `csvctl volume list`\n";
}

# Dies if csvctl knows the reason. Nothing waits for the mount: at boot, csv-volumes.service has done that.
sub explain_missing_mount {
    my ($storeid, $scfg) = @_;

    die "storage '$storeid': csvfs is not installed on this node; install it, or limit the storage to the csvfs nodes with"
        . " `pvesm set $storeid --nodes NODES`\n"
        if !-x $CSVCTL;

    my $command = ['volume', 'wait', $scfg->{volume}, '--timeout-s', 0];
    my $why = PROBE->briefly(sub { PVE::Storage::Custom::CsvfsPlugin::RawImage::csvctl($command, timeout => 5) });
    die "storage '$storeid': volume $scfg->{volume} cannot be used on this node: $why" if $why;
}

# Finds out whether a volume responds on this node, and how much space it has, without ever waiting for it.
#
# A process that waits for a volume cannot always be killed, so the questions are asked by one that nobody reaps. Each volume
# has at most one. It leaves what it has learned in files, where later callers find it.
package PVE::Storage::Custom::CsvfsPlugin::Probe;

use Fcntl qw(:flock);
use IO::Select;
use POSIX ();
use Time::HiRes ();

# A volume that has been silent for this long is reported as inactive. A failover takes a few seconds.
use constant GRACE_S => 30;
# How long it is trusted whether a volume can have snapshots. Another volume can take over its name.
use constant CAPABILITY_S => 600;

sub new {
    my ($class, $scfg) = @_;

    my ($file) = "$KEPT/$scfg->{volume}" =~ m/\A(.+)\z/s;
    return bless({ scfg => $scfg, file => $file }, $class);
}

sub uptime_s {
    return Time::HiRes::clock_gettime(Time::HiRes::CLOCK_MONOTONIC());
}

# Runs $code in a process that belongs to init, without the caller's handlers, END blocks and files except $kept.
sub detach {
    my ($code, $kept) = @_;

    my $child = fork() // die "cannot start a process: $!\n";
    if ($child == 0) {
        $SIG{$_} = 'DEFAULT' for qw(ALRM CHLD HUP INT QUIT TERM);
        $SIG{PIPE} = sub { };
        eval { drop_inherited_files($kept); $code->() } if (fork() // 1) == 0;
        POSIX::_exit(0);
    }
    waitpid($child, 0);
}

# The caller's locks, sockets and pipes must not stay open. They are replaced, since Perl still counts them as in use.
sub drop_inherited_files {
    my ($kept) = @_;

    my $null = POSIX::open('/dev/null', POSIX::O_RDWR()) // die "cannot open /dev/null: $!\n";
    opendir(my $list, '/proc/self/fd') or die "cannot read /proc/self/fd: $!\n";
    my %stays = map { $_ => 1 } fileno($list), $kept ? fileno($kept) : ();
    my @inherited = grep { !$stays{$_} } map { m/\A(\d+)\z/ ? $1 : () } readdir($list);
    closedir($list);
    POSIX::dup2($null, $_) for @inherited;
}

# Runs $code detached, and returns its error if it fails within $ANSWER_S.
sub briefly {
    my (undef, $code) = @_;

    my ($end, $error) = (uptime_s() + $ANSWER_S, '');
    pipe(my $reader, my $writer) or die "cannot create a pipe: $!\n";
    detach(sub { eval { $code->(); 1 } or syswrite($writer, $@) }, $writer);
    close($writer);
    while ((my $left_s = $end - uptime_s()) > 0) {
        # A signal ends the wait early.
        next if !IO::Select->new($reader)->can_read($left_s);
        last if !sysread($reader, $error, 4096, length($error));
    }
    return $error;
}

sub load {
    my ($self, $suffix) = @_;

    open(my $file, '<', $self->{file} . $suffix) or return ();
    return (readline($file) // '') =~ m/([\d.]+)/g;
}

sub store {
    my ($self, $suffix, @numbers) = @_;

    my $new = "$self->{file}~new$$";
    open(my $file, '>', $new) or die "cannot create $new: $!\n";
    print({$file} "@numbers\n") && close($file) && rename($new, $self->{file} . $suffix) or die "cannot write $new: $!\n";
}

# The time since the oldest question that has had no good answer.
sub silent_s {
    my ($self) = @_;

    my ($since_s) = $self->load('~asked') or return 0;
    return uptime_s() - $since_s;
}

sub lacks_snapshots {
    my ($self) = @_;

    my (undef, $is_capable) = $self->load('~snapshots');
    return defined($is_capable) && !$is_capable;
}

# Returns the latest known block size and the total, available and free blocks, if any. Dies if the volume cannot be used on
# this node. $check runs once the volume has responded; it may access the volume, and its error counts if it comes in time.
sub space {
    my ($self, $check) = @_;

    PVE::Storage::Custom::CsvfsPlugin::check_mounted($self->{scfg});
    mkdir($KEPT);
    my $error = $self->briefly(sub { $self->ask($check) });
    die $error if $error;
    my $silent_s = int($self->silent_s());
    die "volume $self->{scfg}->{volume} has not responded on this node for $silent_s s; see `csvctl cluster status` and `csvctl events`\n"
        if $silent_s >= GRACE_S;
    my @space = $self->load('');
    return @space ? \@space : undef;
}

sub ask {
    my ($self, $check) = @_;

    open(my $lock, '>>', "$self->{file}~lock") or die "cannot create $self->{file}~lock: $!\n";
    # The alarm ends this process. An overdue question is not waited for, so that many silent storages do not add up.
    Time::HiRes::alarm($ANSWER_S);
    flock($lock, $self->silent_s() > $ANSWER_S ? LOCK_EX | LOCK_NB : LOCK_EX) or return;
    Time::HiRes::alarm(0);

    $self->store('~asked', uptime_s()) if !$self->silent_s();
    open(my $output, '-|', '/bin/sh', '-c', 'exec "$@" 2>&1', 'sh', @SPACE_OF, $self->{scfg}->{path}) or die "cannot run sh: $!\n";
    my $answer = join('', readline($output));
    close($output);
    my @space = $answer =~ m/\A(\d+) (\d+) (\d+) (\d+)\n\z/
        or die "volume $self->{scfg}->{volume} cannot be used on this node: $answer";
    $self->store('', @space);
    unlink("$self->{file}~asked");
    return if !$check;

    # If the volume falls silent during the check, the next question must notice that.
    close($lock);
    $check->();
    my ($since_s) = $self->load('~snapshots');
    $self->ask_for_snapshots() if !defined($since_s) || uptime_s() - $since_s > CAPABILITY_S;
}

# After a failure the answer stays unknown, and the next activation asks again.
sub ask_for_snapshots {
    my ($self) = @_;

    my $scfg = $self->{scfg};
    my $inventory = eval { PVE::Storage::Custom::CsvfsPlugin::RawImage->new($scfg, $scfg->{path})->inventory() } or return;
    $self->store('~snapshots', uptime_s(), scalar(@{ $inventory->{capable_volumes} }));
}

# A raw image with its snapshots and clones. Each snapshot that Proxmox takes of it is one csvfs snapshot of this file.
#
# It is in this file because Proxmox loads every module of this directory as a plugin.
package PVE::Storage::Custom::CsvfsPlugin::RawImage;

use Cwd qw(realpath);
use Digest::SHA qw(sha256_hex);
use File::Basename qw(basename dirname);
use File::Spec;
use JSON::PP qw(decode_json);
use POSIX ();

# Long enough for a failover, and shorter than the 30 s after which Proxmox's web interface times out.
use constant QUERY_S => 20;

sub new {
    my ($class, $scfg, $path) = @_;

    $path = File::Spec->canonpath($path);
    utf8::encode($path) if utf8::is_utf8($path);
    my ($volume) = PVE::Storage::Custom::CsvfsPlugin::mounted_as($scfg);
    my $root = dirname($scfg->{path}) . "/$volume";
    my $relative = File::Spec->abs2rel($path, $root);
    # The hash of the path identifies the image, also among storages with different `content-dirs`. The ID of the storage
    # would not: it can change, and two storages can hold the same file. The rest is for people. With Proxmox's 40
    # characters, a name has at most 118 of the 128 bytes that csvfs allows.
    my $readable = substr(basename($path, '.raw') =~ s/[^A-Za-z0-9_.-]/_/gr, 0, 60);
    my $prefix = "pve-$readable-" . substr(sha256_hex($relative), 0, 12) . '@';
    my %place = (volume => $volume, root => $root, relative => $relative);
    return bless({ scfg => $scfg, path => $path, prefix => $prefix, %place }, $class);
}

sub path {
    my ($self) = @_;
    return $self->{path};
}

# The name that csvfs has for Proxmox's snapshot $snap.
sub name_of {
    my ($self, $snap) = @_;

    return $self->{prefix} . $1 if $snap =~ m/\A([A-Za-z0-9_-]{1,40})\z/;
    die "the name is not valid; use up to 40 letters, digits, '-' and '_'\n";
}

# Proxmox's names of the snapshots. They are read from the volume, so an image without any needs neither csvd nor a
# csvctl that has snapshots.
sub snapshots {
    my ($self) = @_;

    # An empty mount point must not pass for a volume without snapshots.
    PVE::Storage::Custom::CsvfsPlugin::check_mounted($self->{scfg});
    my $path = "$self->{root}/.snapshots";
    my $directory;
    if (!opendir($directory, $path)) {
        return () if $!{ENOENT} || $!{ENOTDIR};
        die "cannot read $path: $!; check the volume with `csvctl volume list`\n";
    }
    my @snaps = map { m/\A\Q$self->{prefix}\E([A-Za-z0-9_-]{1,40})\z/ ? $1 : () } readdir($directory);
    return sort @snaps;
}

sub has_snapshot {
    my ($self, $snap) = @_;
    return scalar(grep { $_ eq $snap } $self->snapshots());
}

sub path_in {
    my ($self, $snap) = @_;

    my $name = $self->name_of($snap);
    die $self->missing($name) if !$self->has_snapshot($snap);
    return "$self->{root}/.snapshots/$name/$self->{relative}";
}

sub missing {
    my ($self, $name) = @_;
    return "volume $self->{scfg}->{volume} has no snapshot $name; see `csvctl snapshot list`\n";
}

# csvctl follows symbolic links, so the snapshot would hold another path, possibly on another volume.
sub is_behind_link {
    my ($self) = @_;

    my $expected = "$self->{root}/$self->{relative}";
    return (realpath($self->{path}) // $expected) ne $expected;
}

sub can_share_blocks {
    my ($self) = @_;

    # An older csvctl does not have the command.
    return 0 if $self->is_behind_link() || !eval { csvctl(['snapshot', '--help']); 1 };
    my $inventory = eval { $self->inventory() };
    warn "snapshots of $self->{path} are not offered: $@" if !$inventory;
    return $inventory && @{ $inventory->{capable_volumes} } ? 1 : 0;
}

# Unlike `csvctl snapshot list`, this reply tells a volume without snapshots from one that cannot have any, and from one
# that could not be queried.
sub inventory {
    my ($self) = @_;

    my $volume = $self->{volume};
    # The list of a whole volume could take longer than the timeout.
    my $route = "/v1/snapshots?volume=$volume&prefix=$self->{prefix}";
    my $inventory = decode_json(csvctl(['api', 'GET', $route], timeout => QUERY_S));
    my ($why) = values %{ $inventory->{unavailable_volumes} };
    die "volume $volume cannot be queried: $why; see `csvctl volume list`\n" if defined($why);
    return $inventory;
}

sub records {
    my ($self) = @_;
    return { map { $_->{name} => $_ } @{ $self->inventory()->{snapshots} } };
}

# Another volume may have a snapshot of the same name.
sub command {
    my ($self, $verb, $snap) = @_;
    return ['snapshot', $verb, $self->name_of($snap), '--volume', $self->{volume}];
}

sub advice {
    my ($self, $verb, @snaps) = @_;
    return join(', ', map { "`csvctl @{ $self->command($verb, $_) }`" } @snaps);
}

sub take_snapshot {
    my ($self, $snap) = @_;

    my $name = $self->name_of($snap);
    die "$self->{path} is reached through a symbolic link; move the disk to the volume itself\n" if $self->is_behind_link();
    # It is not replaced, because it may belong to another guest that shares the disk.
    die "it already exists; choose another name, or run " . $self->advice('delete', $snap) . " if no guest lists it\n"
        if $self->has_snapshot($snap);
    return if eval { csvctl_to_the_end(['snapshot', 'create', $name, $self->{path}]); 1 };

    # It may exist although the reply was lost, and Proxmox cleans up only the disks that have succeeded.
    my $error = $@;
    eval { $self->delete_snapshot($snap); 1 }
        or $error .= 'If it was created anyway, run ' . $self->advice('delete', $snap) . ".\n";
    die $error;
}

# Queries csvd, so that a rollback that cannot reach it fails before the guest is stopped.
sub check_restorable {
    my ($self, $snap) = @_;

    my $name = $self->name_of($snap);
    die $self->missing($name) if !$self->records()->{$name};
}

sub restore {
    my ($self, $snap) = @_;
    csvctl([@{ $self->command('restore', $snap) }, $self->{path}]);
}

# A missing snapshot is no error, so that an interrupted deletion can be repeated.
sub delete_snapshot {
    my ($self, $snap) = @_;

    my $command = $self->command('delete', $snap);
    csvctl($command) if $self->has_snapshot($snap);
}

# Deletes none if one is held.
sub delete_all_snapshots {
    my ($self) = @_;

    my @snaps = $self->snapshots() or return;
    my $records = $self->records();
    my (@own, @held);
    for my $snap (@snaps) {
        my $record = $records->{ $self->name_of($snap) } or next;
        # A replica may be the backup of another volume's image with the same path.
        if ($record->{received}) {
            warn "keeping the received snapshot '$snap'; to delete it, run " . $self->advice('delete', $snap) . "\n";
            next;
        }
        push @own, $snap;
        push @held, $snap if $record->{held};
    }
    die 'it has held snapshots; run ' . $self->advice('release', @held) . " and try again\n" if @held;
    csvctl($self->command('delete', $_)) for @own;
}

sub check_no_snapshots {
    my ($self) = @_;

    my @snaps = $self->snapshots() or return;
    die "it has snapshots (@{[join(', ', @snaps)]}); delete them in Proxmox VE or, if no guest lists them, with "
        . $self->advice('delete', @snaps) . "\n";
}

sub clone_to {
    my ($self, $target, $snap) = @_;

    my $source = $snap ? $self->path_in($snap) : $self->{path};
    my $directory = dirname($target);
    mkdir($directory) or $!{EEXIST} or die "cannot create $directory: $!\n";
    die "$target already exists, but is not a valid image; move it away and try again\n" if lstat($target);
    return if eval {
        csvctl_to_the_end(['clone', $source, $target]);
        # A clone has the mode of its source, and a template is read-only.
        chmod(0644 & ~umask(), $target) or die "cannot make $target writable: $!\n";
    };

    # Proxmox does not learn the name, so it would never remove the file. Its storage lock keeps other tasks from using it.
    my $error = $@;
    unlink($target);
    rmdir($directory);
    die $error;
}

# Returns the standard output, or dies with csvctl's message.
sub csvctl {
    my ($arguments, @options) = @_;

    my ($output, $errors) = ('', '');
    my @capture = (outfunc => sub { $output .= "$_[0]\n" }, errfunc => sub { $errors .= ($_[0] =~ s/^csvctl: //r) . "\n" });
    eval { PVE::Tools::run_command([$CSVCTL, @$arguments], @capture, @options); 1 } or die $errors || $@;
    return $output;
}

# The cluster finishes its work even if csvctl is killed, so the cleanup after a stopped task would come too early. The signal
# therefore waits, and csvctl inherits that. Proxmox kills a task that takes too long, and then still lists what it has begun.
sub csvctl_to_the_end {
    my ($arguments) = @_;

    my ($stops, $earlier) = (POSIX::SigSet->new(POSIX::SIGINT, POSIX::SIGQUIT, POSIX::SIGTERM), POSIX::SigSet->new());
    POSIX::sigprocmask(POSIX::SIG_BLOCK, $stops, $earlier);
    my $error = eval { csvctl($arguments); 1 } ? undef : $@;
    POSIX::sigprocmask(POSIX::SIG_SETMASK, $earlier);
    die $error if $error;
    return;
}

# The block devices that this plugin has attached for one volume on this node.
#
# A device holds QEMU's locks on its image for the whole cluster. Proxmox does not call deactivate_volume() after
# `qm showcmd`, a clone of a running guest or a hot unplug, so devices that no process has open are detached here.
#
# Each device has a record file; one that an administrator has attached has none, and is left alone. QEMU may open a
# device minutes after it was attached, so the attaching process adds a claim to the record. The claim ends when that
# process exits, when the device is seen open, or after CLAIM_S.
package PVE::Storage::Custom::CsvfsPlugin::Attachments;

use Fcntl qw(:flock);
use JSON::PP qw(decode_json);

# Limits the claims of Proxmox's long-lived API workers. Far longer than the start of a guest with huge pages.
use constant CLAIM_S => 3600;
# udev opens a new device briefly, so that an open one is taken for QEMU's only after this time.
use constant PROBE_S => 30;

my $DEVICE_NAME = qr/csvfs-[^\s\/]+/;

sub new {
    my ($class, $scfg) = @_;

    my ($volume) = (PVE::Storage::Custom::CsvfsPlugin::mounted_as($scfg))[0] =~ m/\A(.+)\z/s;
    return bless({ directory => "$KEPT/$volume~attached" }, $class);
}

# Returns the path of the device.
sub attach {
    my ($self, $image) = @_;

    mkdir($_) for $KEPT, $self->{directory};
    my $lock = $self->take_lock(LOCK_SH) or die "cannot lock $self->{directory}: $!\n";
    # Both ends of a migration have it, and Proxmox itself ensures that a guest runs only once.
    my $output = PVE::Storage::Custom::CsvfsPlugin::csvctl_disk('attach', '--shared', $image);
    my ($name) = $output =~ m!^/dev/mapper/($DEVICE_NAME)$!m or die "csvctl did not print a device: $output\n";

    my $path = "$self->{directory}/$name";
    my $record;
    my $is_recorded = open($record, '>>', $path) && print({$record} process_id($$) . ' ' . uptime_s() . "\n") && close($record);
    # The image is locked by now, so the guest could not use the file instead.
    warn "cannot write $path: $!; if the disk stays attached, run `csvctl disk detach $image`\n" if !$is_recorded;
    return "/dev/mapper/$name";
}

# Detaches the recorded devices that are neither open nor claimed. Does nothing while another process attaches or releases.
sub release_idle {
    my ($self) = @_;

    return if !$self->names();
    my $lock = $self->take_lock(LOCK_EX | LOCK_NB) or return;
    my $disks = decode_json(PVE::Storage::Custom::CsvfsPlugin::RawImage::csvctl(['disk', 'list', '--json']));
    my %disks = map { $_->{device} => $_ } @$disks;
    my $errors = '';
    for my $name ($self->names()) {
        my ($record, $device) = ("$self->{directory}/$name", "/dev/mapper/$name");
        if (!$disks{$device}) {
            unlink($record);
        } elsif ($disks{$device}->{open}) {
            truncate($record, 0) if time() - ((stat($record))[9] // 0) > PROBE_S;
        } elsif (!is_claimed($record)) {
            # The kernel refuses if a process has opened the device since.
            eval { PVE::Storage::Custom::CsvfsPlugin::csvctl_disk('detach', $device); unlink($record); 1 } or $errors .= $@;
        }
    }
    die $errors if $errors;
}

# For pvestatd, which must not wait: detaching closes a file on the volume. Its next call retries after a failure.
sub release_idle_in_background {
    my ($self) = @_;

    return if !$self->names();
    PVE::Storage::Custom::CsvfsPlugin::Probe::detach(sub { $self->release_idle() });
}

sub names {
    my ($self) = @_;

    opendir(my $list, $self->{directory}) or return ();
    return map { m/\A($DEVICE_NAME)\z/ ? $1 : () } readdir($list);
}

# Returns the handle that holds the lock, or undef.
sub take_lock {
    my ($self, $mode) = @_;

    open(my $lock, '>>', "$self->{directory}/lock") or return undef;
    until (flock($lock, $mode)) {
        return undef if !$!{EINTR};
    }
    return $lock;
}

sub is_claimed {
    my ($record) = @_;

    open(my $claims, '<', $record) or return 0;
    for my $claim (readline($claims)) {
        my ($process, $pid, $since_s) = $claim =~ m/\A((\d+) \d+) (\d+)$/ or next;
        return 1 if process_id($pid) eq $process && uptime_s() - $since_s < CLAIM_S;
    }
    return 0;
}

# The PID and start time of a running process, which together are unique until the next boot. Empty if it has exited.
sub process_id {
    my ($pid) = @_;

    open(my $stat, '<', "/proc/$pid/stat") or return '';
    my ($state, $started) = (split(' ', (readline($stat) // '') =~ s/\A.*\) //sr))[0, 19];
    return defined($started) && $state ne 'Z' ? "$pid $started" : '';
}

sub uptime_s {
    return int(PVE::Storage::Custom::CsvfsPlugin::Probe::uptime_s());
}

1;
