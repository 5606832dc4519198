package Cluster;

# A lab of three nodes that run both csvfs and Proxmox VE, for cluster.t.

use strict;
use warnings;

use Cwd qw(abs_path);
use File::Basename qw(dirname);
use File::Temp qw(tempdir);
use JSON::PP qw(decode_json);
use Test::More;
use Time::HiRes qw(clock_gettime sleep CLOCK_MONOTONIC);

use constant NODES => qw(n1 n2 n3);
use constant COMMAND_LIMIT_S => 300;

my $HERE = dirname(abs_path(__FILE__));

sub now_s { return clock_gettime(CLOCK_MONOTONIC) }

sub output_of {
    my (@command) = @_;

    open(my $pipe, '-|', 'sh', '-c', 'exec "$@" </dev/null 2>&1', 'sh', 'timeout', COMMAND_LIMIT_S, @command) or die $!;
    my $text = join('', readline($pipe));
    close($pipe) or die "`$command[-1]` failed:\n$text";
    return $text =~ s/\n\z//r;
}

sub new {
    my ($class, $csvctl, $tree) = @_;

    my $directory = tempdir('csv-proxmox-XXXXXX', DIR => '/var/tmp', CLEANUP => 1);
    return bless({ csvctl => $csvctl, tree => $tree, name => "pve$$", directory => $directory, resets => [] }, $class);
}

sub lab {
    my ($self, $verb, @arguments) = @_;
    return output_of($self->{csvctl}, 'lab', $verb, '--name', $self->{name}, @arguments);
}

sub sh {
    my ($self, $node, $script) = @_;
    return $self->lab('exec', $node, '--', qw(env -i PATH=/usr/sbin:/usr/bin HOME=/root USER=root bash -ec), $script);
}

sub json { my ($self, @call) = @_; return decode_json($self->sh(@call)) }

sub error_of { my ($self, @call) = @_; return eval { $self->sh(@call); 1 } ? 'no error' : $@ }

# Returns the seconds until $condition was true. Meanwhile it resets the nodes whose watchdog has expired.
sub await {
    my ($self, $what, $limit_s, $condition) = @_;

    my $began_s = now_s();
    while (1) {
        for my $node (grep { unlink("$self->{directory}/$_/reset") } NODES) {
            $self->lab('crash', $node);
            push @{ $self->{resets} }, $node;
        }
        return now_s() - $began_s if eval { $condition->() };
        die "waited $limit_s s in vain for $what\n$@" if now_s() - $began_s > $limit_s;
        sleep(1);
    }
}

sub watch {
    my ($self, $for_s) = @_;

    my $end_s = now_s() + $for_s;
    return $self->await('time to pass', $for_s + 60, sub { now_s() > $end_s });
}

# The nodes that their watchdog has reset since the last call.
sub resets { return [splice(@{ $_[0]->{resets} })] }

sub up {
    my ($self) = @_;

    $self->{is_up} = 1;
    $self->lab(qw(up --size 4G --fs xfs --all-paths --array));
    my $nodes = join('', map { "  node {\n    name: n$_\n    nodeid: $_\n    quorum_votes: 1\n    ring0_addr: 192.0.2.$_\n  }\n" } 1 .. 3);
    open(my $file, '>', "$self->{directory}/corosync.conf") or die $!;
    print {$file} "logging {\n  to_stderr: yes\n  to_syslog: no\n}\nnodelist {\n$nodes}\nquorum {\n  provider: corosync_votequorum\n}\n",
        "system {\n  move_to_root_cgroup: no\n  sched_rr: no\n}\n",
        "totem {\n  cluster_name: lab\n  config_version: 1\n  ip_version: ipv4\n  secauth: on\n  version: 2\n}\n";
    close($file) or die $!;
    output_of('corosync-keygen', '-k', "$self->{directory}/authkey");
    $self->boot(NODES);
}

sub boot {
    my ($self, @nodes) = @_;

    $self->sh($_, "'$HERE/cluster-node.sh' '$self->{tree}' $self->{directory} '$self->{csvctl}'") for @nodes;
    for my $node (@nodes) {
        $self->await("the quorum of Proxmox VE on $node", 120, sub { $self->sh($node, 'grep quorate.:.1 /etc/pve/.members') });
        my $guard = "$HERE/../../packaging/proxmox/proxmox-ha-guard";
        # Only as a child of process 1 does a daemon start without systemd.
        $self->sh($node, "pvecm updatecerts --silent
            for daemon in pvestatd pve-ha-crm pve-ha-lrm; do setsid --fork \$daemon start >>/var/log/syslog 2>&1; done
            setsid --fork perl '$guard' >>/var/log/syslog 2>&1");
    }
}

sub restart {
    my ($self, $node) = @_;

    $self->lab('restart', $node);
    $self->boot($node);
}

# Drops all packets between a node and the others, those of corosync included.
sub unplug {
    my ($self, $node, $for_s) = @_;

    $self->lab('partition', $node);
    $self->sh($node, 'for n in 1 2 3; do ip neighbour replace 192.0.2.$n lladdr 02:00:00:00:00:fe nud permanent dev eth0; done');
    $self->watch($for_s);
    $self->sh($node, 'ip neighbour flush to 192.0.2.0/24 nud permanent');
    $self->lab('heal');
}

sub down {
    my ($self) = @_;

    return if !delete $self->{is_up};
    if (!Test::More->builder->is_passing() || $?) {
        diag(`tail -n 25 $self->{directory}/n?/upper/var/log/syslog 2>&1; tail -n 5 $self->{directory}/n?/daemons.log 2>&1`);
    }
    $self->lab('down');
}

1;
