#!/usr/bin/perl
# The relations and maintainer scripts of the Debian packages, run by dpkg in a temporary root. The packages contain
# only the files that matter here, and systemctl only records its arguments.

use strict;
use warnings;

use Cwd qw(realpath);
use File::Basename qw(dirname);
use File::Path qw(make_path remove_tree);
use File::Temp qw(tempdir);
use Test::More;

plan(skip_all => 'needs dpkg') if !-x '/usr/bin/dpkg';

my $DEBIAN = realpath(dirname(__FILE__) . '/../../debian');
my $PLUGIN = 'usr/share/perl5/PVE/Storage/Custom/CsvfsPlugin.pm';
my $dir = tempdir(CLEANUP => 1);
my $root = "$dir/root";
my ($VERSION) = read_file("$DEBIAN/changelog") =~ m/\((.+?)\)/;
$ENV{PATH} = "$dir/bin:/usr/sbin:/usr/bin:/sbin:/bin";
$ENV{LC_ALL} = 'C';
umask(022);

sub read_file {
    my ($path) = @_;
    open(my $file, '<', $path) or return '';
    return join('', readline($file));
}

sub write_file {
    my ($path, $text) = @_;
    make_path(dirname($path));
    open(my $file, '>', $path) or die "$path: $!";
    print {$file} $text;
    close($file) or die "$path: $!";
    chmod(0755, $path) if $text =~ m/\A#!/;
}

sub build {
    my ($name, $package, $version, $fields, %files) = @_;
    $files{'DEBIAN/control'} =
        "Package: $package\nVersion: $version\nArchitecture: all\nMaintainer: test\nDescription: test\n$fields";
    write_file("$dir/$name/$_", $files{$_}) for keys %files;
    `dpkg-deb --root-owner-group -Znone --build $dir/$name $dir/$name.deb 2>&1`;
    die "cannot build $name.deb\n" if $?;
    return "$dir/$name.deb";
}

# A package of debian/control, with its relations to the other one and these of its control files.
sub build_ours {
    my ($package, $control_files, %files) = @_;
    my ($stanza) = grep { m/^Package: \Q$package\E$/m } split(/\n\n/, read_file("$DEBIAN/control"));
    my $fields = '';
    while ($stanza =~ m/^(Pre-Depends|Depends|Replaces|Breaks|Conflicts): (.*)$/mg) {
        my ($field, $value) = ($1, $2);
        my @ours = map { s/\$\{source:Version\}/$VERSION/r } grep { m/^csvfs/ } split(/, /, $value);
        $fields .= "$field: @{[join(', ', @ours)]}\n" if @ours;
    }
    $files{"DEBIAN/$_"} = read_file("$DEBIAN/$package.$_") for @$control_files;
    return build($package, $package, $VERSION, $fields, %files);
}

my $output;

sub dpkg {
    $output = `dpkg --root=$root --log=/dev/null --force-not-root --force-script-chrootless @_ 2>&1`;
    return $? == 0;
}

sub must { dpkg(@_) or die "dpkg @_: $output" }

sub case {
    my ($name, $code) = @_;
    remove_tree($root, "$dir/calls");
    make_path(map { "$root/$_" } qw(var/lib/dpkg/updates var/lib/dpkg/info run/systemd/system));
    write_file("$root/var/lib/dpkg/status", '');
    systemctl('exit 0');
    subtest($name => $code);
}

sub systemctl { write_file("$dir/bin/systemctl", "#!/bin/sh\necho \"\$*\" >>$dir/calls\n$_[0]\n") }

sub samba_calls { return [grep { m/smbd/ } split(/\n/, read_file("$dir/calls"))] }

write_file("$dir/bin/systemd-sysusers", "#!/bin/sh\n");
my $single = build('single', 'csvfs', '0.1.0-1', '', $PLUGIN => 'old');
my $csvfs = build_ours('csvfs', [qw(preinst postinst)]);
my $plugin = build_ours('csvfs-proxmox', [qw(prerm triggers)], $PLUGIN => 'new');
my $samba = build('samba', 'samba', '4', '', map { ("$_/samba/smb.conf" => 'stock') } qw(etc usr/share));
my $manager = build('manager', 'pve-manager', '9', '',
    'DEBIAN/triggers' => "interest-noawait pve-api-updates\n",
    'DEBIAN/postinst' => "#!/bin/sh\necho \"pve-manager \$*\"\n");

case 'the plugin on a node without csvfs' => sub {
    must('--install', $manager);
    ok(dpkg('--install', $plugin), 'can be installed');
    like($output, qr/^pve-manager triggered pve-api-updates$/m, 'Proxmox VE reloads');
    write_file("$root/etc/pve/storage.cfg", "dir: local\n\ncsvfs: vol1\n\tvolume Volume1\n");
    ok(!dpkg('--remove', 'csvfs-proxmox') && -e "$root/$PLUGIN", 'stays while a storage needs it');
    like($output, qr/pvesm remove/, 'with advice');
    ok(dpkg('--install', $plugin), 'can be upgraded meanwhile');
    write_file("$root/etc/pve/storage.cfg", "dir: local\n");
    ok(dpkg('--remove', 'csvfs-proxmox') && !-e "$root/$PLUGIN", 'and removed afterwards');
};

case 'upgrade from the single package' => sub {
    must('--install', $single);
    ok(!dpkg('--install', $csvfs), 'csvfs alone is refused');
    is(read_file("$root/$PLUGIN"), 'old', 'before the plugin is deleted');
    for my $step (['the plugin takes the file over', $plugin], ['csvfs follows', $csvfs], ['a downgrade', $single]) {
        ok(dpkg('--install', $step->[1]), $step->[0]) or diag($output);
        is(read_file("$root/$PLUGIN"), 'new', 'and the plugin is installed');
    }
    must('--remove', 'csvfs');
    is(read_file("$root/$PLUGIN"), 'new', 'it outlives csvfs');
};

my @DISABLED = ('--quiet disable smbd.service nmbd.service', 'stop smbd.service nmbd.service');

sub install_together {
    must('--install', $plugin);
    must('--unpack', @_);
    must('--configure', '--pending');
}

for my $order ([first => $samba, $csvfs], [last => $csvfs, $samba]) {
    my ($when, @packages) = @$order;
    case "Samba comes with csvfs and is unpacked $when" => sub {
        install_together(@packages);
        is_deeply(samba_calls(), \@DISABLED, 'its services are disabled');
        like($output, qr/systemctl enable --now smbd nmbd/, 'the way back is shown');
        must('--install', $csvfs);
        is_deeply(samba_calls(), \@DISABLED, 'only once');
    };
}

for my $with ([], [$samba]) {
    case 'Samba was installed before' . (@$with ? ', and is upgraded with csvfs' : '') => sub {
        must('--install', $samba);
        install_together(@$with, $csvfs);
        is_deeply(samba_calls(), [], 'its services are left alone');
    };
}

case 'Samba comes with csvfs, but has been configured' => sub {
    must('--install', $plugin);
    must('--unpack', $samba, $csvfs);
    write_file("$root/etc/samba/smb.conf", '[data]');
    must('--configure', '--pending');
    is_deeply(samba_calls(), [], 'its services are left alone');
    like($output, qr/stay enabled.*systemctl disable --now/, 'with advice');
};

case 'systemctl fails' => sub {
    systemctl('exit 1');
    install_together($samba, $csvfs);
    like($output, qr/could not disable smbd and nmbd/, 'the installation succeeds with a warning');
};

done_testing();
