/* A kept server on four domains, with lies, missed requests, recoveries, roll-outs, a server that rejoins, and stops.
 *
 * It follows exec_wrapper/adapters/daemons/server.py, replica_manager/core/voting/settling_voter.py and
 * server/control/kept_server.py. Each step is one decided request. Any two equal votes may win. A fault begins only
 * when the cell has finished with the last one. The limit on restarts, and cron, are left out.
 *
 * Each request adds 1 to a counter in memory, and its reply is the sum. Only a graceful stop saves the counter. A reply
 * also says whether a timer has fired. The server has one worker, and a daemon. A new image may save wrongly at its
 * stop, or reply wrongly while two domains on the former image have the server; that is then the only fault.
 *
 * Invariant: Every reply is the number of requests so far, less those that a power cut has lost. The timer has fired if
 * and only if it is due, and the clock never leaps over it. Only a power cut costs a job or a connection, and the server
 * serves again after it.
 * Bounds: five requests, FAULTS faults, one planned stop of the cell, and one recovery or, with ROLL, one roll-out.
 * With WORK, three requests, and also a call, a job, an exit of the daemon, a power cut, and two units of time.
 * With TIME, three requests, three units of time, and commands, which change the stores without the server.
 * Covers: J1, J2, J3, J4, J5, J6, J7, J8, J9
 *
 * Holds (quick): FAULTS=1
 * Holds (long): FAULTS=3
 * Holds (long): FAULTS=1 WORK
 * Holds (long): FAULTS=2 ROLL
 * Holds (long): FAULTS=1 TIME
 * Fails (quick): FAULTS=1 WITHOUT_EXECUTION -- J1: slow domains apply the updates, and too few are left for a lie
 * Fails (long): FAULTS=2 WITHOUT_HISTORY -- J1: two domains that have each missed a request agree on a wrong sum
 * Fails (long): FAULTS=1 WITHOUT_ABSTENTION -- J2: the two domains of a server that has rejoined outvote the others
 * Fails (long): FAULTS=2 WITHOUT_JOIN -- J3: each fault leaves fewer domains that have the server
 * Fails (long): FAULTS=1 WITHOUT_WAIT -- J3: a recovery retires two domains with the server, and a lie leaves one
 * Fails (long): FAULTS=0 WORK WITHOUT_CATCH_UP -- J4: the timer counts requests
 * Fails (long): FAULTS=0 WORK WITHOUT_REAL_WAIT -- J4: two short waits fire the timer early
 * Fails (long): FAULTS=0 TIME WITHOUT_PRECEDE -- J4: the clock must leap over the timer, to the time of a command
 * Fails (long): FAULTS=1 TIME WITHOUT_SAME_CLOCK -- J4: the timer falls due during a graceful restart
 * Fails (long): FAULTS=0 WITHOUT_HOLD -- J5: a request starts the server again just before the cell stops
 * Fails (long): FAULTS=0 WORK WITHOUT_RESET -- J6: every request is void after a power cut
 * Fails (long): FAULTS=0 WORK WITHOUT_CONTINUATION -- J7: the repeated request is counted twice
 * Fails (long): FAULTS=0 WORK WITHOUT_CALL_HOLD -- J7: a second request waits for the blocked worker
 * Fails (long): FAULTS=0 WORK WITHOUT_CALL_WAIT -- J7: a restart closes the connection of the client that waits
 * Fails (long): FAULTS=1 WORK WITHOUT_DRAIN -- J8: a restart costs the daemon its job
 * Fails (long): FAULTS=0 WORK WITHOUT_OWN_EXIT -- J8: the daemon's exit costs the server's memory
 * Fails (long): FAULTS=0 ROLL WITHOUT_FORMER_IMAGE -- J9: two domains on the new image win with a wrong reply
 * Fails (long): FAULTS=1 ROLL WITHOUT_ONE_SIDE -- J9: the images tie, so that no result wins
 * Fails (long): FAULTS=0 ROLL WITHOUT_HALT -- J9: an image that saves wrongly spreads until it decides
 */

#define N 4
#define NOBODY N
#define DUE 2
#if defined(WORK) || defined(TIME)
#define REQUESTS 3
#else
#define REQUESTS 5
#endif

bool has[N];        /* the domain's server has the history of the record */
bool is_new[N];     /* the domain runs the new image */
byte memory[N];
bool runs, is_held, is_stopping, has_stopped, is_lost, had_power_cut;
bool is_parked, has_called, has_job, had_job;
bool is_bad, is_wrong, is_halted;
byte stored, answered, faults, switched, now, clock;
byte leap;          /* the server must not run at an earlier time */
byte i, j, count, liar, absentee, sum;

/* The liar's vote equals no other. */
#define VOTE(d) (d == liar -> 200 : memory[d] + 100 * (is_wrong && is_new[d]))
#define COUNT(TEST) (TEST(0) + TEST(1) + TEST(2) + TEST(3))
#define IS_FORMER(d) (has[d] && !is_new[d])
#define IS_NEW(d) is_new[d]
#define CONTRADICTS(d) (has[d] && is_new[d] != is_new[i] && VOTE(d) != VOTE(i))

/* Whether the equal votes of i and j decide. */
#if defined(WITHOUT_FORMER_IMAGE)
#define MAY_WIN true
#elif defined(WITHOUT_ONE_SIDE)
#define MAY_WIN (is_new[i] != is_new[j] || COUNT(CONTRADICTS) == 0 || COUNT(IS_NEW) < 2)
#else
#define MAY_WIN (!is_new[i] || !is_new[j] || COUNT(IS_FORMER) < 2 || COUNT(CONTRADICTS) == 0)
#endif

/* Sets `sum` to any value that may win. The domains that differ lose the server. */
inline decide() {
    count = 0;
    for (i : 0 .. N - 1) {
        for (j : i + 1 .. N - 1) {
            if
            :: has[i] && has[j] && VOTE(i) == VOTE(j) && MAY_WIN ->
                if
                :: sum = VOTE(i)
                :: count > 0
                fi;
                count++
#ifdef WITHOUT_ABSTENTION
            :: !has[i] && !has[j] -> assert(false)
#endif
            :: else
            fi
        }
    }
    assert(count > 0);
    for (i : 0 .. N - 1) {
        if
        :: has[i] && i != absentee && VOTE(i) != sum ->
            has[i] = false;
#ifndef WITHOUT_HALT
            is_halted = is_halted || is_new[i]
#endif
        :: else
        fi
    }
    count = 0; j = 0; liar = NOBODY; is_wrong = false
}

/* A run in which the server adds `amount`. */
inline execute(amount) {
    for (i : 0 .. N - 1) {
        if
        :: !runs -> has[i] = true; memory[i] = stored
        :: else
        fi;
        if
        :: i != absentee -> memory[i] = memory[i] + has[i] * amount
#ifdef WITHOUT_HISTORY
        :: i == absentee
#else
        :: i == absentee -> has[i] = false
#endif
        fi
    }
#ifdef WITHOUT_SAME_CLOCK
    leap = (runs || clock == 0 -> leap : now);
#endif
    assert(clock >= DUE || leap <= DUE);
    runs = true;
#ifdef WITHOUT_CATCH_UP
    clock++;
#else
    clock = (now > clock -> now : clock);
#endif
    assert((clock >= DUE) == (now >= DUE));
    decide();
    assert(sum == answered);
    absentee = NOBODY; sum = 0
}

inline request() {
    assert(!is_parked);     /* Its only worker is blocked. */
    answered++;
    execute(1)
}

inline replace(with_new) {
    has[switched] = false; is_new[switched] = with_new
}

inline end_life() {
    runs = false;
    for (i : 0 .. N - 1) { has[i] = false; memory[i] = 0 }
}

inline stop() {
    assert(!is_parked && !has_job);
    if
    :: runs -> is_wrong = is_bad; decide(); stored = sum; sum = 0
    :: else
    fi;
    end_life()
}

#define IS_COMPLETE (!runs || (has[0] && has[1] && has[2] && has[3]))
#ifdef WITHOUT_CALL_HOLD
#define MAY_ASK (answered < REQUESTS && !is_held && !is_lost)
#else
#define MAY_ASK (answered < REQUESTS && !is_held && !is_lost && !is_parked)
#endif
#if defined(WITHOUT_CALL_WAIT)
#define MAY_STOP (!is_lost && !has_job)
#elif defined(WITHOUT_DRAIN)
#define MAY_STOP (!is_lost && !is_parked)
#else
#define MAY_STOP (!is_lost && !is_parked && !has_job)
#endif
#ifdef WITHOUT_JOIN
#define MAY_FAIL (faults < FAULTS)
#else
/* A recovery or a roll-out may be under way, but the last fault has been dealt with. */
bool is_faulty;
#define MAY_FAIL (faults < FAULTS && !is_faulty && !is_bad)
#endif

inline fault() {
    faults++;
#ifndef WITHOUT_JOIN
    is_faulty = !IS_COMPLETE
#endif
}

active proctype cell() {
    liar = NOBODY; absentee = NOBODY;
#ifdef ROLL
    if
    :: is_bad = true
    :: skip
    fi;
#endif
    do
    :: atomic { MAY_ASK -> request() }
    :: atomic { MAY_ASK && MAY_FAIL -> select (liar : 0 .. 3); request(); fault() }
    :: atomic { MAY_ASK && MAY_FAIL -> select (absentee : 0 .. 3); request(); fault() }
    :: atomic { MAY_FAIL && IS_COMPLETE && runs -> has[2] = false; has[3] = false; fault() }
#ifdef WITHOUT_EXECUTION
    :: atomic { IS_COMPLETE && runs -> has[1] = false; has[3] = false }
#endif
#ifndef WITHOUT_JOIN
    :: atomic { !IS_COMPLETE && MAY_STOP -> stop(); is_faulty = false }
#endif
#if defined(ROLL)
    :: atomic { !is_halted && switched < N && runs && IS_COMPLETE -> replace(true); switched++ }
    :: atomic { is_halted && switched > 0 && runs && IS_COMPLETE -> switched--; replace(false) }
    :: atomic { MAY_ASK && !is_faulty && COUNT(IS_FORMER) > 1 -> is_wrong = true; request(); is_faulty = !IS_COMPLETE }
#elif defined(WITHOUT_WAIT)
    :: atomic { switched < 2 && !is_faulty -> has[2 * switched] = false; switched++ }
#elif !defined(WITHOUT_JOIN)
    :: atomic { switched < 2 && IS_COMPLETE -> has[2 * switched] = false; switched++ }
#endif
    :: atomic {
        !is_stopping && !has_stopped && MAY_STOP -> stop(); is_stopping = true;
#ifndef WITHOUT_HOLD
        is_held = true
#endif
    }
    :: atomic { is_stopping -> assert(!runs); is_stopping = false; is_held = false; has_stopped = true }
#ifdef TIME
    :: atomic { now <= DUE -> now++ }
    :: atomic {     /* A command. */
        runs && leap < now ->
#ifndef WITHOUT_PRECEDE
        execute(0);
#endif
        leap = now
    }
#endif
#ifdef WORK
    :: atomic { now < DUE -> now++ }
    :: atomic {     /* The reply waits for a timer. */
        MAY_ASK && now < DUE -> request(); clock++;
#ifndef WITHOUT_REAL_WAIT
        now++
#endif
    }
    :: atomic { MAY_ASK && !has_called -> request(); is_parked = true; has_called = true }
#ifdef WITHOUT_CONTINUATION
    :: atomic { is_parked -> execute(1); is_parked = false }
#else
    :: atomic { is_parked -> execute(0); is_parked = false }
#endif
    :: atomic { runs && !is_lost && !had_job -> execute(0); has_job = true; had_job = true }
    :: atomic { has_job -> execute(0); has_job = false }
    :: atomic {     /* The daemon exits after its job. */
        has_job -> execute(0); has_job = false;
#ifdef WITHOUT_OWN_EXIT
        end_life()
#endif
    }
    :: atomic {
        runs && !had_power_cut -> end_life();
        runs = true; is_lost = true; had_power_cut = true; is_parked = false; has_job = false
    }
#ifndef WITHOUT_RESET
    :: atomic { is_lost -> end_life(); answered = stored; is_lost = false }
#endif
#endif
    :: else -> assert(!is_lost); break
    od
}
