/* A standby cell that follows a pbft or rebft cell, the primary. It follows agreement/pbft/following.py, and in
 * replica_manager byzantine/standby.py, client/paired_core.py, records/archive/offers.py and state/standby/.
 *
 * Each cell's order is given. A state is the set of operations that it reflects, and each reply shows a whole state.
 * The primary keeps running after a promotion, and a proxy may learn of that at any time, or never. Any range of
 * updates may arrive as a Follow at any time, which covers delays, repetitions and restarts of the trusted follower.
 * Servers are only counted: a lie is accepted if the liars reach the threshold, and as many correct servers lag as the
 * quorum allows. The model leaves out the creation of a standby, a second standby, changes of keys, the agreed time,
 * the pieces of a range, alarms, mail, and the default mode. A change of role and its handover are one step, since a
 * cell executes nothing between them. A proxy's deadline is left out, because 504 is always safe. epochs.pml shows that
 * a handover cannot be forged, and effects.pml has the rest of the gateway. standby_copies.pml puts files back.
 *
 * Invariant: Until its promotion, the standby is an exact earlier state of the primary. A reply shows all that any
 *   reply had shown before its request began. The surviving cell has all that was shown, nothing of a request that got
 *   503, and the order of each payment. No order is paid twice. Every request ends, unless the operator has to act.
 *   With NO_WAITING, proxies and the gateway act at once. ACCEPT_LOSS drops the claims on replies and payments.
 *   With PLANNED, the primary ends first, and the operator promotes once the standby has the rest.
 * Bounds: N servers in each cell, of which F may lie and LIARS do (4, 1 and F by default); two proxies; REQUESTS reads
 *   or writes, at most 3, of which the first is a purchase with PAYMENT; CRASHES of a whole cell, of a proxy with its
 *   gateway, or of the workstation.
 * Covers: Y1, Y2, Y3, Y4, Y5, Y6, Y7, Y8, Y9
 * Holds (quick): REQUESTS=2
 * Holds (quick): REQUESTS=2 N=7 F=4
 * Holds (quick): REQUESTS=2 PLANNED NO_WAITING
 * Holds (long): REQUESTS=2 CRASHES=2
 * Holds (long): REQUESTS=2 PAYMENT CRASHES=1
 * Holds (long): REQUESTS=2 PAYMENT CRASHES=1 NO_WAITING ACCEPT_LOSS
 * Holds (large): REQUESTS=3
 * Fails (quick): REQUESTS=1 WITHOUT_EQUAL_UPDATES -- Y1: the standby applies a forged update
 * Fails (quick): REQUESTS=1 CRASHES=1 WITHOUT_FINAL_UPDATES -- Y1: the standby has an update that the primary undoes
 * Fails (quick): REQUESTS=1 WITHOUT_REPEAT_CHECK -- Y2: an update is applied twice
 * Fails (quick): REQUESTS=2 WITHOUT_GAP_CHECK -- Y2: an update is left out
 * Fails (quick): REQUESTS=1 WITHOUT_HISTORY -- Y2: an update of another history has the right position
 * Fails (quick): REQUESTS=1 PAYMENT WITHOUT_PASSIVITY -- Y2: the standby's gateway claims a call before the promotion
 * Fails (quick): REQUESTS=1 CRASHES=1 WITHOUT_DISK -- Y3: the standby forgets what it has confirmed
 * Fails (quick): REQUESTS=2 WITHOUT_FROZEN_POSITION -- Y3: a write in the new cell confirms another in the old one
 * Fails (quick): REQUESTS=1 WITHOUT_AGREED_POSITION -- Y4: a liar gives the right reply a false position
 * Fails (quick): REQUESTS=1 WITHOUT_CONFIRMERS -- Y4: a liar confirms what the standby lacks
 * Fails (quick): REQUESTS=1 WITHOUT_CONFIRMED_HISTORY -- Y4: the standby of another history confirms the position
 * Fails (quick): REQUESTS=2 WITHOUT_ALL_WAITING -- Y4: one proxy was started without the option to wait
 * Fails (quick): REQUESTS=2 WITHOUT_HIGHEST -- Y5: a read shows a write that the promotion erases
 * Fails (quick): REQUESTS=2 WITHOUT_ROLE_CHECK -- Y5: a read from the old primary misses a write in the new cell
 * Fails (quick): REQUESTS=2 WITHOUT_ROLE_QUORUM -- Y5: a liar and a slow server are f + 1 that deny the promotion
 * Fails (quick): REQUESTS=1 WITHOUT_ORDERING -- Y5: a read waits for a position that a liar has made up
 * Fails (quick): REQUESTS=2 WITHOUT_OWN_POSITION -- Y5: an ordered read from the old primary is stale
 * Fails (quick): REQUESTS=1 PAYMENT WITHOUT_HELD_CALL -- Y6: the promotion erases an order that was paid
 * Fails (quick): REQUESTS=1 PAYMENT WITHOUT_HELD_CLAIM -- Y6: only the order is copied, and both sites pay
 * Fails (quick): REQUESTS=1 WITHOUT_FENCE -- Y7: a late Follow brings in a request that got 503
 * Fails (quick): REQUESTS=1 WITHOUT_EXECUTED_CUT -- Y7: a Follow passes the signed promotion, and its request gets 503
 * Fails (quick): REQUESTS=1 PLANNED NO_WAITING WITHOUT_END -- Y7: the primary serves on after a planned switch
 * Fails (quick): REQUESTS=1 PLANNED NO_WAITING WITHOUT_REST -- Y7: a planned switch leaves the last write behind
 * Fails (quick): REQUESTS=1 WITHOUT_CUT -- Y8: a reply beyond the cut is released
 * Fails (quick): REQUESTS=2 WITHOUT_REREAD -- Y8: a read from before the cut is stale
 * Fails (quick): REQUESTS=1 WITHOUT_UNKNOWN -- Y8: a request without an agreed position gets 503, but was copied
 * Fails (quick): REQUESTS=1 PAYMENT WITHOUT_FIRST -- Y8: a purchase gets 503, although only its end is erased
 * Fails (quick): REQUESTS=1 CRASHES=1 WITHOUT_RECORD_FIRST -- Y9: the workstation forgets what it has signed
 * Fails (quick): REQUESTS=1 WITHOUT_ONE_CHOICE -- Y9: both cells serve, as with a second copy of the operator's key
 * Fails (quick): REQUESTS=1 WITHOUT_SIGNED_DETACHMENT -- Y9: a liar makes a proxy stop waiting
 * Fails (quick): REQUESTS=1 NO_WAITING -- Limit: a promotion loses an acknowledged write
 * Fails (quick): REQUESTS=1 LIARS=2 -- Limit: more than f servers lie
 */

#ifndef N
#define N 4
#endif
#ifndef F
#define F 1
#endif
#ifndef LIARS
#define LIARS F
#endif
#ifndef CRASHES
#define CRASHES 0
#endif
#define QUORUM ((N + F) / 2 + 1)

/* ON(NAME) is 1 if the check defines NAME, and 0 otherwise: only SWITCH_1 expands, and shifts the arguments. */
#define ON(name) ON_VALUE(name)
#define ON_VALUE(value) ON_LIST(SWITCH_##value, 0, 0)
#define ON_LIST(...) SECOND(__VA_ARGS__)
#define SECOND(a, b, ...) b
#define SWITCH_1 0, 1

/* Operations, one bit each. The lowest three are the first operations of the requests. */
#define IT (1 << r)
#define ORDER 1
#define CLAIM 8
#define RESUME 16
#define FOREIGN 32

#define PROMOTE 1
#define DETACH 2
#define LENGTH (REQUESTS + 2 * ON(PAYMENT))
#define FAR 99 /* a position that no cell reaches */

byte primary[LENGTH + 1]; /* its state, by position */
byte head, final;         /* the primary's positions: executed, and safe from a crash */
byte gap;                 /* a position whose update the archive has lost */
byte standby, copied;     /* its state and position */
byte disk, synced;        /* the same after a crash */
byte own;                 /* the number of its operations since the promotion */
byte cut;
byte recorded, issued, executed; /* sets of PROMOTE and DETACH */
byte knows[2];                   /* by proxy: PROMOTE, DETACH or nothing */
byte pending, dropped;           /* requests: have begun and not ended; have lost their connection in a crash */
byte shown, refused;             /* operations: were in a reply; got 503 */
byte payments, crashes;
bool is_calm, has_ended;

#define HAS(set, subset) (((set) & (subset)) == (subset))
#define IS_FOOLED(is_weakened) (LIARS >= F + 1 - is_weakened)
#define IS_PROMOTED (executed & PROMOTE)
#define SURVIVOR (IS_PROMOTED -> standby : primary[final])
#define MAY_CRASH (!is_calm && crashes < CRASHES)
#define IS_SAFE ((IS_PROMOTED || copied <= head && standby == primary[copied]) && !(SURVIVOR & refused) && \
  (ON(ACCEPT_LOSS) || HAS(SURVIVOR, shown) && payments <= (SURVIVOR & ORDER)))

#define HAS_SWITCHED (knows[r % 2] == PROMOTE)
#define USES_PRIMARY (!HAS_SWITCHED && (!has_ended || ON(WITHOUT_END)))
#define WAITS (!ON(NO_WAITING) && knows[r % 2] != DETACH && !(ON(WITHOUT_ALL_WAITING) && r == 1))
#define CONFIRMED ((ON(WITHOUT_DISK) -> copied : synced) + (ON(WITHOUT_FROZEN_POSITION) -> own : 0))
#define IS_CONFIRMED(at) (at <= CONFIRMED || IS_FOOLED(ON(WITHOUT_CONFIRMERS)) || ON(WITHOUT_CONFIRMED_HISTORY))
#define MAY_RELEASE(at) (HAS_SWITCHED -> at <= cut || ON(WITHOUT_CUT) : !WAITS || IS_CONFIRMED(at))
#define DENIERS (IS_PROMOTED -> N - QUORUM + LIARS : N) /* can say that the standby is not promoted */
#define IS_PURCHASE (ON(PAYMENT) && r == 0)

mtype = { NEW, BEGUN, READ_HELD, SENT, HELD, ENDED };

inline finish() {
  phase = ENDED; pending = pending & ~IT; dropped = dropped & ~IT;
  before = 0; seen = 0; position = 0; first = 0; operation = 0; is_read = false; is_fresh = false
}

inline reply(state) {
  printf("request %d gets the state %d\n", r, state);
  assert(ON(ACCEPT_LOSS) || HAS(state, before));
  shown = shown | state;
  finish()
}

inline submit(next) {
  printf("the primary executes operation %d of request %d\n", next, r);
  operation = next; phase = SENT; is_fresh = false;
  head++; primary[head] = primary[head - 1] | operation;
  seen = primary[head]; position = head
}

inline hold(stated) {
  position = stated; phase = HELD;
  printf("request %d is held for position %d\n", r, position);
  first = (operation == IT || ON(WITHOUT_FIRST) -> position : first)
}

inline hold_read(stated) {
  seen = primary[final]; position = stated; phase = READ_HELD;
  printf("request %d reads %d from the primary, and is held for position %d\n", r, seen, position)
}

inline execute_in_standby(it) { standby = standby | it; disk = standby; own++ }

/* What proxy r % 2 and its gateway do about request r. */
proctype request(byte r) {
  mtype phase = NEW;
  byte before, seen, position, first, operation;
  bool is_read, is_fresh;
end:
  do
  :: d_step { phase == NEW -> printf("write %d begins\n", r); phase = BEGUN; pending = pending | IT; before = shown }
  :: d_step {
    phase == NEW && !IS_PURCHASE ->
    printf("read %d begins\n", r); phase = BEGUN; pending = pending | IT; before = shown; is_read = true
  }

  /* Reads. A liar in the quorum can always raise the highest position. */
  :: d_step { phase == BEGUN && is_read && USES_PRIMARY -> hold_read(final) }
  :: d_step { phase == BEGUN && is_read && USES_PRIMARY && LIARS > 0 -> hold_read((ON(WITHOUT_HIGHEST) -> 0 : FAR)) }
  :: d_step {
    (phase == BEGUN || phase == READ_HELD) && is_read && !is_fresh &&
    DENIERS >= (ON(WITHOUT_ROLE_QUORUM) -> F + 1 : QUORUM) ->
    printf("request %d hears that the standby is not promoted\n", r); is_fresh = true
  }
  :: d_step {
    phase == READ_HELD && MAY_RELEASE(position) &&
    (HAS_SWITCHED -> ON(WITHOUT_REREAD) : is_fresh || !WAITS || ON(WITHOUT_ROLE_CHECK)) -> reply(seen)
  }
  :: d_step {
    phase == READ_HELD && USES_PRIMARY && !ON(WITHOUT_ORDERING) ->
#ifdef WITHOUT_OWN_POSITION
    operation = IT; seen = primary[final]; hold(final)
#else
    submit(IT)
#endif
  }

  /* Ordered operations. A purchase has three: the order, the claim of its call, and the call's answer. */
  :: d_step { phase == BEGUN && !is_read && USES_PRIMARY -> submit(IT) }
  :: d_step { phase == SENT && primary[final] & operation -> hold(position) }
  :: d_step { phase == SENT && primary[final] & operation && IS_FOOLED(ON(WITHOUT_AGREED_POSITION)) -> hold(0) }
  :: d_step { phase == HELD && IS_PURCHASE && operation == ORDER && USES_PRIMARY -> submit(CLAIM) }
  :: d_step {
    phase == HELD && operation == CLAIM &&
    (ON(WITHOUT_HELD_CALL) || MAY_RELEASE((ON(WITHOUT_HELD_CLAIM) -> first : position))) ->
    printf("the primary's gateway pays\n"); payments++;
    if
    :: HAS_SWITCHED -> execute_in_standby(RESUME); reply(standby)
    :: USES_PRIMARY -> submit(RESUME)
    :: else -> finish()
    fi
  }
  :: d_step { phase == HELD && (!IS_PURCHASE || operation == RESUME) && MAY_RELEASE(position) -> reply(seen) }

  /* The switch. */
  :: d_step { HAS_SWITCHED && is_read -> reply(standby) }
  :: d_step { HAS_SWITCHED && phase == BEGUN && !is_read -> execute_in_standby(IT); reply(standby) }
  :: d_step {
    HAS_SWITCHED && !is_read && (phase == SENT || phase == HELD && (position > cut || IS_PURCHASE)) ->
    if
    :: first > cut || first == 0 && ON(WITHOUT_UNKNOWN) -> printf("request %d gets 503\n", r); refused = refused | IT
    :: else -> printf("request %d gets 504\n", r)
    fi;
    finish()
  }
  :: d_step { dropped & IT -> printf("request %d has an unknown outcome\n", r); finish() }
  od
}

proctype proxy(byte p) {
end:
  do
  :: d_step { IS_PROMOTED && !knows[p] -> printf("proxy %d sees the handover\n", p); knows[p] = PROMOTE }
  :: d_step {
    (executed & DETACH || LIARS > 0 && ON(WITHOUT_SIGNED_DETACHMENT)) && !knows[p] ->
    printf("proxy %d stops waiting\n", p); knows[p] = DETACH
  }
  :: d_step {
    MAY_CRASH ->
    printf("proxy %d restarts\n", p); crashes++; knows[p] = 0; dropped = dropped | pending & (p -> 2 : 5)
  }
  od
}

#define FITS ((after == copied || (after < copied -> ON(WITHOUT_REPEAT_CHECK) : ON(WITHOUT_GAP_CHECK))) && \
  (!IS_PROMOTED || ON(WITHOUT_FENCE)))
#define IS_OFFERED (through <= (ON(WITHOUT_FINAL_UPDATES) -> head : final) && !(after < gap && gap <= through))

/* The command Follow(after, through). Updates flip bits, so that applying one twice does harm. */
proctype follow(byte after, through) {
end:
  do
  :: d_step {
    FITS && IS_OFFERED ->
    printf("Follow(%d, %d)\n", after, through); standby = standby ^ primary[after] ^ primary[through]; copied = through
  }
  :: d_step {
    FITS && IS_OFFERED && (IS_FOOLED(ON(WITHOUT_EQUAL_UPDATES)) || ON(WITHOUT_HISTORY)) ->
    printf("Follow(%d, %d) with foreign updates\n", after, through); standby = standby ^ FOREIGN; copied = through
  }
  od
}

proctype cells() {
end:
  do
  :: d_step { final < head -> final++; printf("position %d is final in the primary\n", final) }
  :: d_step { synced < copied -> printf("the standby syncs\n"); disk = standby; synced = copied }
  :: d_step {
    issued & ~executed & PROMOTE ->
    printf("the standby is promoted at %d\n", copied);
    executed = executed | PROMOTE; disk = standby; synced = copied; cut = (ON(WITHOUT_EXECUTED_CUT) -> cut : copied)
  }
  :: d_step { issued & ~executed & DETACH -> printf("the primary detaches\n"); executed = executed | DETACH }
  :: d_step {
    ON(PAYMENT) && (IS_PROMOTED || ON(WITHOUT_PASSIVITY)) && (standby & (ORDER | CLAIM)) == ORDER ->
    printf("the standby's gateway claims and pays\n"); execute_in_standby(CLAIM); payments++
  }
  :: d_step { MAY_CRASH -> printf("the standby restarts\n"); crashes++; standby = disk; copied = synced }
  :: atomic {
    MAY_CRASH ->
    printf("the primary restarts\n"); crashes++; dropped = pending;
    do
    :: head > final -> primary[head] = 0; head--
    :: else -> break
    od;
    if
    :: !gap && final > synced -> printf("its archive lacks position %d\n", final); gap = final
    :: skip
    fi
  }
  :: d_step { !IS_SAFE -> assert(IS_SAFE) }
  od
}

#define HAS_REST (has_ended && (synced == head || ON(WITHOUT_REST)))
#define MAY_CHOOSE(it) (!is_calm && !choice && !(issued & it) && (!(recorded & ~it) || ON(WITHOUT_ONE_CHOICE)))

/* One command at a time. A signed command may reach its cell at any later time. */
proctype workstation() {
  byte choice;
end:
  do
  :: d_step { ON(PLANNED) && !is_calm && !has_ended && final == head -> printf("the primary ends\n"); has_ended = true }
  :: d_step { MAY_CHOOSE(PROMOTE) && (!ON(PLANNED) || HAS_REST) -> choice = PROMOTE }
  :: d_step { MAY_CHOOSE(DETACH) && !ON(PLANNED) -> choice = DETACH }
  :: d_step { choice & ~recorded -> recorded = recorded | choice; choice = choice & ~issued }
  :: d_step {
    choice & ~issued && (choice & recorded || ON(WITHOUT_RECORD_FIRST)) ->
    printf("the workstation signs choice %d\n", choice);
    cut = (ON(WITHOUT_EXECUTED_CUT) -> copied : cut); issued = issued | choice; choice = choice & ~recorded
  }
  :: d_step { MAY_CRASH && choice -> printf("the workstation restarts\n"); crashes++; choice = 0 }
  od
}

init {
  byte i, j;
  atomic {
    for (i : 0 .. REQUESTS - 1) { run request(i) }
    for (i : 0 .. LENGTH - 1) {
      for (j : i + 1 .. LENGTH) { run follow(i, j) }
    }
    run proxy(0); run proxy(1); run workstation(); run cells()
  }
  is_calm = true; /* Nothing crashes any more, and the operator begins no command. */
  atomic { timeout; assert(!pending || (gap > copied || has_ended) && !executed) }
}
