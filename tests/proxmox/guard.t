#!/usr/bin/perl
# When the HA guard resets a node.

use strict;
use warnings;

use Cwd qw(realpath);
use File::Basename qw(dirname);
use Test::More;

require(realpath(dirname(__FILE__) . '/../../packaging/proxmox/proxmox-ha-guard'));

# Runs an hour, and returns the time of the reset. $at returns what differs from a node that is cut off alone.
sub reset_at {
    my ($at) = @_;
    my $guard = Guard->new();
    for (my $now = 0; $now < 3600; $now += 5) {
        my %round = (is_usable => 0, guests => ['vm:100'], peer => "$now other vol1", $at->($now));
        next if $round{is_skipped};
        return $now if $guard->decide($now, { $round{peer} ? (n2 => $round{peer}) : () }, { vol1 => \%round });
    }
    return undef;
}

is(reset_at(sub { }), 125, 'a lasting partition resets the node');
is(reset_at(sub { reset_after_s => 600 }), 605, 'after the time of the storage');
is(reset_at(sub { reset_after_s => 1 }), 35, 'but never during a failover');
my %harmless = (
    'the setting 0' => sub { reset_after_s => 0 },
    'a usable storage' => sub { is_usable => 1 },
    'repeated short outages' => sub { is_usable => $_[0] % 120 == 0 },
    'a node without HA guests' => sub { guests => [] },
    'an outage of all nodes' => sub { peer => "$_[0] other" },
    'a late return from one' => sub { peer => $_[0] < 1800 ? "$_[0]" : "$_[0] vol1", is_usable => $_[0] > 1900 },
    'the last report of a dead node' => sub { peer => $_[0] < 50 ? "$_[0] vol1" : '50 vol1' },
    'no reports' => sub { peer => undef },
    'a guard that was stopped' => sub { is_skipped => $_[0] % 600 > 50 },
);
is(reset_at($harmless{$_}), undef, "no reset for $_") for sort keys %harmless;

is(Guard::report(7, { a => { is_usable => 1 }, b => {} }), '7 a', 'a report names the usable storages');
is_deeply([Guard::storages_of(<<'END')], [qw(a b-2 c.d e)], 'the storages of a guest');
#x:100/a
scsi0: a:100/vm-100-disk-0.raw,size=1G
virtio1: cache=none,file=b-2:9/base-9-disk-0.raw/100/vm-100-disk-1.qcow2
rootfs: c.d:100/vm-100-disk-2.raw
mp0: volume=e:100/vm-100-disk-3.raw,mp=/srv
ide0: x:100/vm-100-cloudinit.qcow2,media=cdrom
ide2: x:iso/a.iso,media=cdrom
unused0: x:100/vm-100-disk-4.raw
net0: virtio=BC:24:11:00:00:01

[before]
scsi0: x:100/vm-100-disk-5.raw
END

my %states = ('vm:1' => 'n1 started', 'vm:2' => 'n2 started', 'vm:3' => 'n1 stopped');
my %status = (service_status => { map { $states{$_} =~ m/(\w+) (\w+)/; ($_ => { node => $1, state => $2 }) } keys %states });
is_deeply([Guard::recoverable(\%status, 'n1')], ['vm:1'], 'HA recovers the started guests of a node');
is_deeply([Guard::recoverable({ %status, disarm => { mode => 'ignore' } }, 'n1')], [], 'unless it is disarmed');

done_testing();
