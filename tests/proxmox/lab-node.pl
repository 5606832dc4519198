#!/usr/bin/perl -T
# Proxmox's storage layer on a lab node, for lab.t. Each line of input is a JSON array with the name of a function of
# PVE::Storage and its arguments after the configuration. Each reply has `value` or `error`, and `warnings`.

use strict;
use warnings;
no warnings qw(once);

use File::Basename qw(dirname);
use JSON::PP qw(decode_json encode_json);

use lib dirname(__FILE__);
use Layer;

$ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
delete @ENV{qw(BASH_ENV CDPATH ENV IFS)};
open(my $replies, '>&', \*STDOUT) or die $!;
open(STDOUT, '>', '/dev/null') or die $!;
$replies->autoflush(1);

Layer::load();
($PVE::Storage::Custom::CsvfsPlugin::CSVCTL, $PVE::Storage::Custom::CsvfsPlugin::KEPT) = map { m/(.+)/ } @ARGV;

my $cfg = PVE::Storage::Plugin->parse_config('storage.cfg', <<'END');
csvfs: vol1
	volume Volume1
	content images,rootdir
	csvfs-attach 0

csvfs: other
	volume Volume1
	content images
	content-dirs images=other

csvfs: tenant
	volume Sales
	content images
	csvfs-attach 0

END
delete $cfg->{ids}->{local};

while (my $line = readline(STDIN)) {
    # Proxmox's API removes the taint from the parameters that it has validated.
    my ($function, @arguments) = @{ decode_json(($line =~ m/(.+)/)[0]) };
    my @warnings;
    local $SIG{__WARN__} = sub { push @warnings, @_ };
    my %reply;
    eval { $reply{value} = PVE::Storage->can($function)->($cfg, @arguments); 1 } or $reply{error} = "$@";
    print {$replies} encode_json({ %reply, warnings => \@warnings }), "\n";
}
