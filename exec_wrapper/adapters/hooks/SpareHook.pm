# Reseeds Perl's random generator for every request, and includes Mojolicious's short timers in the request that sets
# them. The adapter loads this file through PERL5OPT. It needs no module, because many images have only perl-base.
package SpareHook;

# See shim/preload/hooks.c.
my ($GET_REQUEST, $BEGIN_TIMERS, $END_TIMERS, $SET_SYNCHRONOUS) = map { 0x53500000 + $_ } 0, 1, 2, 5;
# Deliberately unusual: the shim has one stream per read length, so other reads do not shift this one.
my $SEED_BYTES = 37;
my ($LATE_WORK_S_MAX, $DELAY_S_MIN) = (5, 0.001);

sub call_shim { local $!; return getpriority(0, $_[0]) }

my $seeded_request = call_shim($GET_REQUEST);
my ($elapsed_s, %timers, $watches_mojolicious) = (0);
our $is_tick;    # The running code follows from a timer that is not the request's.

# ---- Random numbers ----

# Returns the number of the current request, or 0. Reseeds if it is new.
sub follow_request {
    my $request = call_shim($GET_REQUEST);
    return $request if !$request || $request == $seeded_request;
    ($seeded_request, $elapsed_s, %timers) = ($request, 0);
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

sub wrap {
    my ($name, $wrapper) = @_;
    my $original = \&$name;
    *$name = sub { $wrapper->($original, @_) };
}

sub as_tick { my $callback = shift; return sub { local $is_tick = 1; $callback->(@_) } }

sub end_timer { call_shim($END_TIMERS) if delete $timers{$_[0]} && !%timers }

# Only the delays of the request's own timers count towards the limit, so that a slow replica decides like a fast one.
sub set_timer {
    my ($set, $loop, $delay_s, $callback) = @_;
    # A loop other than the server's runs only while its owner waits for it.
    my $is_own = follow_request() && !$is_tick && (!ref $loop || $loop == $loop->singleton) && $loop->is_running;
    my $due_s = $elapsed_s + ($delay_s > $DELAY_S_MIN ? $delay_s : $DELAY_S_MIN);
    return $loop->$set($delay_s, as_tick($callback)) if !$is_own || $due_s > $LATE_WORK_S_MAX;
    my $id;
    $id = $loop->$set($delay_s, sub {
        $elapsed_s = $due_s if $due_s > $elapsed_s;
        end_timer($id);
        $callback->(@_);
    });
    $timers{$id} = 1;
    call_shim($BEGIN_TIMERS);
    return $id;
}

sub watch_mojolicious {
    return if $seeded_request < 0 || !$INC{'Mojo/IOLoop.pm'};
    local $^W;
    # The token of a form is a hash of the monotonic clock, among other things. The wall clock is agreed.
    *{'Mojolicious::Plugin::DefaultHelpers::steady_time'} = \&wall_time if $INC{'Mojolicious/Plugin/DefaultHelpers.pm'};
    return if $watches_mojolicious++;
    wrap('Mojo::IOLoop::timer',            \&set_timer);
    wrap('Mojo::IOLoop::recurring',        sub { $_[0]->($_[1], $_[2], as_tick($_[3])) });
    wrap('Mojo::Reactor::Poll::next_tick', sub { $_[0]->($_[1], $is_tick ? as_tick($_[2]) : $_[2]) });
    wrap('Mojo::Reactor::Poll::remove',    sub { end_timer($_[2] // ''); $_[0]->($_[1], $_[2]) });
}

sub wall_time :prototype() { return Time::HiRes::time() }

INIT { watch_mojolicious() }

1;
