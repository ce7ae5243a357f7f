/* A replaceable server on two active and two passive domains, with undone requests and takeovers.
 *
 * It follows exec_wrapper/adapters/http/upkeep.py and late_work.py. Each step is one decided request, or something that
 * a domain does while it is idle. A request is undone if it fails, or if a domain has lied.
 *
 * The server reads a counter at its start. Each request adds 1 in memory, saves the sum, and replies with it. With
 * RESERVES, each start also takes the next number from the store, and uses it for as long as it runs. With TIMER, a
 * request may leave its save to a timer.
 *
 * Invariant: Every reply is the number of acknowledged requests, and the store has that number. A server's own number is
 * in the store, and no earlier server has used it in an acknowledged request. The active domains never differ.
 * Bounds: four acknowledged requests, two undone ones, and three takeovers.
 * Covers: W5, W6, W7
 *
 * Holds (quick): RESERVES TIMER
 * Holds (long): TIMER
 * Fails (quick): WITHOUT_KILL_AT_UPDATE -- W5: a domain that has taken over has an old sum
 * Fails (long): WITHOUT_KILL_AT_UNDO -- W5: the server counts a request that was undone
 * Fails (long): RESERVES WITHOUT_ORDERED_START -- W6: the next server takes the same number
 * Fails (long): RESERVES WITHOUT_KILL_AFTER_START -- W6: a domain that takes over differs from the other
 * Fails (long): TIMER WITHOUT_WAIT -- W7: an acknowledged request is not in the store
 */

#define N 4

byte stored, reserved;      /* the agreed store */
bool runs[N], has_served[N];
byte memory[N], number[N];
bool is_ordered[N];
byte a = 0, b = 2;          /* the active domains; their passive ones are a ^ 1 and b ^ 1 */
byte answered, undone, takeovers, last_number;
byte i;
byte saved[N], taken[N];    /* a domain's store during a request */

inline kill(d) { runs[d] = false; has_served[d] = false; memory[d] = 0; number[d] = 0 }

inline start(d) {
    runs[d] = true; memory[d] = saved[d];
#ifdef RESERVES
    taken[d]++; number[d] = taken[d]
#endif
}

inline rewind(d) { saved[d] = stored; taken[d] = reserved }

inline start_while_idle(d) {
    start(d);
#ifndef WITHOUT_ORDERED_START
    if
    :: taken[d] != reserved -> kill(d); is_ordered[d] = true
    :: else
    fi;
#endif
    rewind(d)
}

inline execute(d, saves) {
    if
    :: !runs[d] && !is_ordered[d] -> start_while_idle(d)
    :: else
    fi;
    if
    :: !runs[d] -> start(d)
    :: else
    fi;
    memory[d]++;
    saved[d] = (saves -> memory[d] : saved[d])
}

inline undo() {
    rewind(a); rewind(b);
#ifndef WITHOUT_KILL_AT_UNDO
    kill(a); kill(b)
#endif
}

inline acknowledge() {
    answered++; stored = saved[a]; reserved = taken[a];
    assert(memory[a] == answered && stored == answered);
#ifdef RESERVES
    assert(has_served[a] || number[a] > last_number);
    last_number = number[a];
#endif
    has_served[a] = true; has_served[b] = true;
    rewind(a ^ 1); rewind(b ^ 1);
#ifndef WITHOUT_KILL_AT_UPDATE
    kill(a ^ 1); kill(b ^ 1)
#endif
}

inline end_ordered_start(d) {
#ifndef WITHOUT_KILL_AFTER_START
    if
    :: is_ordered[d] -> kill(d); is_ordered[d] = false
    :: else
    fi
#else
    skip
#endif
}

inline request(saves, is_kept) {
    execute(a, saves); execute(b, saves);
    assert(memory[a] == memory[b] && number[a] == number[b] && taken[a] == taken[b]);
    if
    :: is_kept -> acknowledge()
    :: else -> undo()
    fi;
    end_ordered_start(a); end_ordered_start(b)
}

active proctype cell() {
    do
    :: atomic { answered < 4 -> request(true, true) }
    :: atomic { undone < 2 -> request(true, false); undone++ }
#if defined(TIMER) && defined(WITHOUT_WAIT)
    :: atomic { answered < 4 -> request(false, true) }
#elif defined(TIMER)
    :: atomic { undone < 2 -> request(false, false); undone++ }     /* The timer is too late. */
#endif
    :: atomic {
        select (i : 0 .. 3);
        if
        :: !runs[i] && !is_ordered[i] -> start_while_idle(i)
        :: else
        fi;
        i = 0
    }
    :: atomic { takeovers < 3 -> a = a ^ 1; takeovers++ }
    :: atomic { takeovers < 3 -> b = b ^ 1; takeovers++ }
    od
}
