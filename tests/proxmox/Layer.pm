package Layer;

# Loads the plugin into Proxmox's storage layer. PVE_STORAGE_SOURCE names a directory with checkouts of pve-storage
# and pve-common. Without it a few lines stand in for what the plugin calls, and what it inherits is not tested.
#
# PVE::Cluster is a stand-in in both cases, since it talks with the services of a node.

use strict;
use warnings;

use File::Basename qw(dirname);
use File::Spec;
use File::Temp;

my $PLUGIN = File::Spec->rel2abs(dirname(__FILE__) . '/../../packaging/proxmox');
my ($SOURCE) = ($ENV{PVE_STORAGE_SOURCE} // '') =~ m/\A(.+)\z/;

# What was said while everything was loaded. A plugin that does not fit is reported in this way only.
our @WARNINGS;

sub is_real {
    return defined($SOURCE);
}

sub load {
    local $SIG{__WARN__} = sub { push @WARNINGS, @_ };
    unshift @INC, \&plugin;
    return stand_ins() if !is_real();

    cluster_stand_in();
    unshift @INC, \&storage_that_looks_here, grep { -d } map { "$SOURCE/$_/src" } qw(pve-storage pve-common);
    push @INC, \&nothing;
    require PVE::Storage;
    no warnings 'once';
    *PVE::RPCEnvironment::is_worker = sub { 0 };
}

sub plugin {
    my (undef, $file) = @_;
    return $file eq 'PVE/Storage/Custom/CsvfsPlugin.pm' ? opened("$PLUGIN/CsvfsPlugin.pm") : undef;
}

# PVE::Storage loads plugins from one fixed directory; it is given the project's.
sub storage_that_looks_here {
    my (undef, $file) = @_;
    return undef if $file ne 'PVE/Storage.pm';
    my $code = do { local $/; readline(opened("$SOURCE/pve-storage/src/PVE/Storage.pm")) };
    $code =~ s!/usr/share/perl5/PVE/Storage/Custom!$PLUGIN!g
        or die "PVE::Storage of $SOURCE looks for plugins elsewhere\n";
    # In taint mode text from a file is no program before it was looked at.
    ($code) = $code =~ m/\A(.*)\z/s;
    return \$code;
}

# Parts of Proxmox VE that storages of other kinds use, and that are not among the sources.
sub nothing {
    my (undef, $file) = @_;
    return $file =~ m!^PVE/! ? \'1;' : undef;
}

sub opened {
    my ($path) = @_;
    open(my $file, '<', $path) or die "$path: $!\n";
    return $file;
}

sub cluster_stand_in {
    $INC{'PVE/Cluster.pm'} = __FILE__;
    package PVE::Cluster;
    our @ISA = ('Exporter');
    our @EXPORT_OK = qw(cfs_register_file cfs_read_file cfs_write_file cfs_lock_file);
    require Exporter;
    no strict 'refs';
    *$_ = sub { } for @EXPORT_OK;
    *get_vmlist = sub { return { ids => {} } };
    # Callers read the outcome from $@, so an error that $code has handled must not remain there.
    *cfs_lock_storage = sub { my (undef, undef, $code, @args) = @_; return scalar(eval { $code->(@args) }) };
}

sub stand_ins {
    $INC{"PVE/$_.pm"} = __FILE__ for qw(ProcFSTools Tools Storage Storage/DirPlugin);
    eval <<'END' or die $@;
        package PVE::ProcFSTools;
        sub parse_proc_mounts { return [] }

        package PVE::Tools;
        our @ISA = ('Exporter');
        our @EXPORT_OK = qw(run_command);
        require Exporter;
        sub run_command {
            my ($command, %how) = @_;
            my $errors = File::Temp->new();
            open(my $output, '-|', '/bin/sh', '-c', 'exec "$@" 2>"$0"', "$errors", @$command) or die "cannot run it\n";
            $how{outfunc}->($_) for map { chomp; $_ } readline($output);
            my $has_succeeded = close($output);
            $how{errfunc}->($_) for map { chomp; $_ } readline($errors);
            $has_succeeded or die "exit code $?\n";
        }

        package PVE::Storage;
        sub APIVER { return 17 }

        package PVE::Storage::Plugin;
        my $private = { plugins => {} };
        sub private { return $private }
        sub check_config { my (undef, undef, $config) = @_; return {%$config} }

        package PVE::Storage::DirPlugin;
        our @ISA = ('PVE::Storage::Plugin');
        sub plugindata { return { format => [{ raw => 1, subvol => 1 }, 'raw'] } }
        sub options { return { path => { fixed => 1 }, content => { optional => 1 } } }
        sub parse_volname {
            my ($directory, $name, $format) = $_[1] =~ m!\A(\w+)/(.+\.(\w+))\z! or die "no volume: $_[1]\n";
            return ('iso', $name, (undef) x 4, 'raw') if $directory eq 'iso';
            my $type = $_[0]->api() < 17 ? 'images' : $name =~ m/^vm-\d+-state-/ ? 'vm-state' : 'vm-vol';
            return ($type, $name, $directory, undef, undef, scalar($name =~ m/^base-/), $format);
        }
        sub get_subdir { return "$_[1]->{path}/" . ($_[1]->{'content-dirs'}->{images} // 'images') }
        sub get_formats { return { default => $_[1]->{format} // 'raw', valid => { raw => 1, qcow2 => 1 } } }
        sub filesystem_path {
            my ($class, $scfg, $volname) = @_;
            my $path = $class->get_subdir($scfg, 'images') . "/$volname";
            return wantarray ? ($path, ($class->parse_volname($volname))[2, 0]) : $path;
        }
        sub find_free_diskname {
            my ($class, undef, $scfg, $vmid, $format) = @_;
            my @names = map { "vm-$vmid-disk-$_.$format" } 0 .. 9;
            return (grep { !-e $class->filesystem_path($scfg, "$vmid/$_") } @names)[0];
        }
        sub qemu_blockdev_options {
            my ($class, $scfg, undef, $volname, undef, $options) = @_;
            return { driver => 'file', filename => scalar($class->filesystem_path($scfg, $volname, $options->{'snapshot-name'})) };
        }
        sub activate_storage { return mkdir("$_[2]->{path}/images") }
        1;
END
    require PVE::Storage::Custom::CsvfsPlugin;
}

1;
