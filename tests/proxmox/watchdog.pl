#!/usr/bin/perl
# Replaces Proxmox's watchdog-mux on a lab node, for cluster.t. Where the watchdog would reset the node, this creates the file
# that its argument names: 10 s after a client has been silent for 60 s, or has left without writing `V`.

use strict;
use warnings;

use IO::Select;
use IO::Socket::UNIX;

my $listener = IO::Socket::UNIX->new(Local => '/run/watchdog-mux.sock', Listen => 8) or die "cannot listen: $!\n";
my $sockets = IO::Select->new($listener);
my (%last_byte, %heard_s, $has_expired);

until ($has_expired || grep { time() - $_ > 60 } values %heard_s) {
    for my $socket ($sockets->can_read(1)) {
        if ($socket == $listener) {
            my $client = $listener->accept();
            $sockets->add($client);
            ($last_byte{$client}, $heard_s{$client}) = ('', time());
        } elsif (sysread($socket, my $bytes, 4096)) {
            ($last_byte{$socket}, $heard_s{$socket}) = (substr($bytes, -1), time());
        } else {
            $has_expired ||= $last_byte{$socket} ne 'V';
            delete $heard_s{$socket};
            $sockets->remove($socket);
        }
    }
}
sleep(10);
open(my $reset, '>', $ARGV[0]) or die "$ARGV[0]: $!\n";
