# Reseeds Perl's random generator for every request. The adapter loads this file through PERL5OPT.
# It needs no module, because many images have only perl-base.
package SpareHook;

# See shim/preload/hooks.c.
my ($GET_REQUEST, $SET_SYNCHRONOUS) = (0x53500000, 0x53500001);
# Deliberately unusual: the shim has one stream per read length, so other reads do not shift this one.
my $SEED_BYTES = 37;

sub call_shim { local $!; return getpriority(0, $_[0]) }

my $seeded_request = call_shim($GET_REQUEST);

# ---- Random numbers ----

# Returns the number of the current request, or 0. Reseeds if it is new.
sub follow_request {
    my $request = call_shim($GET_REQUEST);
    return $request if !$request || $request == $seeded_request;
    $seeded_request = $request;
    local $!;
    open(my $device, '<:raw', '/dev/urandom') or die "cannot open /dev/urandom: $!";
    sysread($device, my $seed, $SEED_BYTES) == $SEED_BYTES or die "cannot read /dev/urandom: $!";
    CORE::srand(unpack 'N', $seed);
    watch_mojolicious();
    return $request;
}

# Mojolicious draws ids for its timers, connections and log. How often depends on the history of the process.
my %DRAWS_OWN_IDS = map { $_ => 1 } qw(Mojo::IOLoop Mojo::Reactor::Poll Mojo::Message::Request);
my $id_count = 0;

sub draw :prototype(;$) {
    return ($_[0] || 1) * (++$id_count % 2**32) / 2**32 if $DRAWS_OWN_IDS{scalar caller};
    follow_request();
    return CORE::rand($_[0] // 1);
}

sub is_bareword { return defined $_[0] && ref \$_[0] eq 'SCALAR' && $_[0] !~ /::/ && $_[0] ne 'STDIN' }

# A server may accept in native code, and a module such as List::Util draws in native code, so both are watched.
if ($seeded_request >= 0) {
    *CORE::GLOBAL::rand  = \&draw;
    *CORE::GLOBAL::srand = sub :prototype(;$) { follow_request(); return @_ ? CORE::srand($_[0]) : CORE::srand() };
    *CORE::GLOBAL::accept = sub :prototype(**) {
        my $package = caller;
        my ($connection, $listener) = map { is_bareword($_) ? \"${package}::$_" : \$_ } @_;
        my $peer = CORE::accept($$connection, $$listener);
        call_shim($SET_SYNCHRONOUS) if $INC{'Starman/Server.pm'};
        follow_request();
        return $peer;
    };
}

# ---- Mojolicious ----

sub watch_mojolicious {
    return if $seeded_request < 0 || !$INC{'Mojolicious/Plugin/DefaultHelpers.pm'};
    local $^W;
    # The token of a form is a hash of the monotonic clock, among other things. The wall clock is agreed.
    *{'Mojolicious::Plugin::DefaultHelpers::steady_time'} = \&wall_time;
}

sub wall_time :prototype() { return Time::HiRes::time() }

INIT { watch_mojolicious() }

1;
