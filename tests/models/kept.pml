/* A kept server on four domains, with lies, missed requests, recoveries, a server that rejoins, and planned stops.
 *
 * It follows exec_wrapper/adapters/daemons/server.py, replica_manager/core/voting/settling_voter.py and
 * server/control/kept_server.py. Each step is one decided request. Any two equal votes may win. A fault begins only
 * when the cell has finished with the last one. Time, exits and the limit on restarts are left out.
 *
 * Each request adds 1 to a counter in memory, and its reply is the sum. Only a graceful stop saves the counter.
 *
 * Invariant: Every reply is the number of requests so far, and the server never ends as in a crash.
 * Bounds: five requests, FAULTS faults, one recovery and one planned stop of the cell.
 * Covers: J1, J2, J3, J5
 *
 * Holds (quick): FAULTS=1
 * Holds (long): FAULTS=3
 * Fails (quick): FAULTS=1 WITHOUT_EXECUTION -- J1: slow domains apply the updates, and too few are left for a lie
 * Fails (long): FAULTS=2 WITHOUT_HISTORY -- J1: two domains that have each missed a request agree on a wrong sum
 * Fails (long): FAULTS=1 WITHOUT_ABSTENTION -- J2: the two domains of a server that has rejoined outvote the others
 * Fails (long): FAULTS=2 WITHOUT_JOIN -- J3: each fault leaves fewer domains that have the server
 * Fails (long): FAULTS=1 WITHOUT_WAIT -- J3: a recovery retires two domains with the server, and a lie leaves one
 * Fails (long): FAULTS=0 WITHOUT_HOLD -- J5: a request starts the server again just before the cell stops
 */

#define N 4
#define NOBODY N

bool has[N];        /* the domain's server has the history of the record */
byte memory[N];
bool runs, is_held, is_stopping, has_stopped;
byte stored, answered, faults, switched;
byte i, j, count, liar, absentee, sum;

/* Sets `sum` to any value on which two domains agree. The liar's vote equals no other. */
inline decide() {
    count = 0;
    for (i : 0 .. N - 1) {
        for (j : i + 1 .. N - 1) {
            if
            :: has[i] && has[j] && i != liar && j != liar && memory[i] == memory[j] ->
                if
                :: sum = memory[i]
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
    assert(count > 0)
}

inline request() {
    for (i : 0 .. N - 1) {
        if
        :: !runs -> has[i] = true; memory[i] = stored
        :: else
        fi;
        if
        :: i != absentee -> memory[i] = memory[i] + has[i]
#ifdef WITHOUT_HISTORY
        :: i == absentee
#else
        :: i == absentee -> has[i] = false
#endif
        fi
    }
    runs = true;
    decide();
    answered++;
    assert(sum == answered);
    if
    :: liar != NOBODY -> has[liar] = false
    :: else
    fi;
    liar = NOBODY; absentee = NOBODY; sum = 0
}

inline stop() {
    if
    :: runs -> decide(); stored = sum; sum = 0; runs = false
    :: else
    fi;
    for (i : 0 .. N - 1) { has[i] = false; memory[i] = 0 }
}

#define IS_COMPLETE (!runs || (has[0] && has[1] && has[2] && has[3]))
#define MAY_ASK (answered < 5 && !is_held)
#ifdef WITHOUT_JOIN
#define MAY_FAIL (faults < FAULTS)
#else
/* A recovery may be under way, but the last fault has been dealt with. */
bool is_faulty;
#define MAY_FAIL (faults < FAULTS && !is_faulty)
#endif

inline fault() {
    faults++;
#ifndef WITHOUT_JOIN
    is_faulty = !IS_COMPLETE
#endif
}

active proctype cell() {
    liar = NOBODY; absentee = NOBODY;
    do
    :: atomic { MAY_ASK -> request() }
    :: atomic { MAY_ASK && MAY_FAIL -> select (liar : 0 .. 3); request(); fault() }
    :: atomic { MAY_ASK && MAY_FAIL -> select (absentee : 0 .. 3); request(); fault() }
    :: atomic { MAY_FAIL && IS_COMPLETE && runs -> has[2] = false; has[3] = false; fault() }
#ifdef WITHOUT_EXECUTION
    :: atomic { IS_COMPLETE && runs -> has[1] = false; has[3] = false }
#endif
#ifndef WITHOUT_JOIN
    :: atomic { !IS_COMPLETE -> stop(); is_faulty = false }
#endif
#if defined(WITHOUT_WAIT)
    :: atomic { switched < 2 && !is_faulty -> has[2 * switched] = false; switched++ }
#elif !defined(WITHOUT_JOIN)
    :: atomic { switched < 2 && IS_COMPLETE -> has[2 * switched] = false; switched++ }
#endif
    :: atomic {
        !is_stopping && !has_stopped -> stop(); is_stopping = true;
#ifndef WITHOUT_HOLD
        is_held = true
#endif
    }
    :: atomic { is_stopping -> assert(!runs); is_stopping = false; is_held = false; has_stopped = true }
    od
}
