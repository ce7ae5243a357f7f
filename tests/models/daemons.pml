/* One kept daemon on the active replicas, with a liar, void runs, rewinds, replacements and planned stops.
 *
 * It follows exec_wrapper/adapters/daemons/, and replica_manager/core/voting/settling_voter.py, disputes.py and
 * core/recovery/proactive_recovery.py. Each step is one decided request. Two equal votes win. A gateway's report of a
 * failure can be ordered at any later time, any number of times or never. The liar lies only about continuations,
 * because passive domains outvote it elsewhere. A prepared switch comes before the end of the daemon's pause, unless
 * another server switches first. Void runs count as one restart until the life ends, instead of for a fixed time. The
 * pause after a failure, the alarm, cron and the claims of calls (effects.pml) are left out.
 *
 * A client queues job n at time n. The daemon takes a job, makes a call, and writes two rows in one transaction.
 *
 * Invariant: A daemon sees nothing that it could not see on an ordinary server that is sometimes restarted: the store
 *   has what it has read, its rows are as it has left them, and no job starts before it was queued. Nobody sees half a
 *   transaction. A life ends in a failure only if one of its runs has failed. Without a fault, no run fails and no job
 *   is lost. A liar that has forced two restarts is suspected. Without a liar, that takes two faults.
 * Bounds: two jobs, three lives, N active replicas, PLANS planned replacements, and FAULTS rewinds, missed runs and
 *   unplanned replacements. With LIAR, replica 0 lies at any time.
 * Covers: Z1, Z2, Z3, Z4, Z5, Z6, Z7, Z8
 *
 * Holds (quick): N=2 FAULTS=0 PLANS=2
 * Holds (quick): N=2 FAULTS=1 PLANS=1
 * Holds (quick): N=2 FAULTS=1 PLANS=0 LIAR
 * Holds (long): N=3 FAULTS=1 PLANS=0 LIAR
 * Holds (long): N=3 FAULTS=1 PLANS=1
 * Holds (large): N=2 FAULTS=2 PLANS=2 LIAR
 * Holds (long): N=3 FAULTS=2 PLANS=0
 * Fails (quick): N=2 FAULTS=0 PLANS=0 WITHOUT_FREEZE -- Z1: a write between requests is undone behind the daemon's back
 * Fails (long): N=2 FAULTS=0 PLANS=0 WITHOUT_TURNS -- Z1: the order of the threads makes correct replicas differ
 * Fails (quick): N=3 FAULTS=1 PLANS=0 WITHOUT_HISTORY -- Z2: a daemon that has missed a run finds another's changes
 * Fails (long): N=2 FAULTS=1 PLANS=0 WITHOUT_DISCARD -- Z2: a daemon remembers a job that was never queued
 * Fails (long): N=2 FAULTS=0 PLANS=0 WITHOUT_LEAP -- Z3: a job starts before it was queued
 * Fails (long): N=2 FAULTS=0 PLANS=0 WITHOUT_AGREED_CUT -- Z4: correct replicas end a run at different points
 * Fails (long): N=2 FAULTS=0 PLANS=0 WITHOUT_WHOLE_TRANSACTION -- Z4: a run ends between the two rows
 * Fails (quick): N=2 FAULTS=0 PLANS=1 WITHOUT_STOP -- Z5: a recovery is a crash for the daemon
 * Fails (long): N=2 FAULTS=0 PLANS=1 WITHOUT_PAUSE -- Z5: the daemon starts again just before the switch
 * Fails (long): N=2 FAULTS=0 PLANS=2 WITHOUT_SECOND_STOP -- Z5: it starts again between the switches of two servers
 * Fails (long): N=2 FAULTS=0 PLANS=0 WITHOUT_KEPT_CHANGES -- Z6: parking undoes what the daemon remembers
 * Fails (long): N=2 FAULTS=1 PLANS=0 WITHOUT_NUMBER -- Z7: a late report ends a healthy life
 * Fails (long): N=2 FAULTS=0 PLANS=0 LIAR WITHOUT_VOID -- Z8: the passive domains decide, and the liar goes unnoticed
 * Fails (long): N=2 FAULTS=0 PLANS=0 LIAR WITHOUT_COUNT -- Z8: a liar forces restarts for ever
 * Fails (long): N=3 FAULTS=1 PLANS=0 WITHOUT_EXCUSE -- Z8: a new domain is suspected because it has no daemon
 * Fails (long): N=2 FAULTS=1 PLANS=0 WITHOUT_ONE_RESTART -- Z8: the same, because two runs were void for one loss
 */

#define JOBS 2
#define LIVES 3
#define SUSPICIOUS 2
#define EACH for (r : 0 .. N - 1)
#ifdef LIAR
#define HAS_LIAR true
#else
#define HAS_LIAR false
#endif
#define IS_CORRECT(r) (r > 0 || !HAS_LIAR)

/* A job takes three writes. So `writes % 3` is where the daemon is in its job. */
#define IDLE 0
#define CALLING 1
#define IN_TRANSACTION 2

/* A vote is the number of writes in the run, plus these flags; or one of the last three. */
#define EXITS 8
#define OTHER_ORDER 16
#define LOST 32
#define LIE 64
#define VOID 128

/* the replicated state; `queued` is also the agreed time */
byte queued, writes, life, history, update_count;
bool is_stopping, is_paused, is_parked;

/* each replica's daemon; it has none if `own` is 0 */
byte own[N], own_writes[N], own_time[N], seen[N];
bool has_changed[N];

/* the managers and the gateways */
byte restarts[N], reported, plan_count, fault_count;
bool is_counted[N], is_suspected[N], is_prepared[N], is_leaving;

/* what only the invariant needs */
byte forced_count;
bool has_failed;

byte r, chosen, budget, points, vote[N], result, equal;
bool is_run, is_start, is_cut_freely;

inline discard(one) {
  own[one] = 0; own_writes[one] = 0; own_time[one] = 0; seen[one] = 0; has_changed[one] = false
}

inline replace(one) {
  printf("replica %d is replaced\n", one);
  discard(one); restarts[one] = 0; is_counted[one] = false; is_suspected[one] = false;
  if :: one == 0 -> forced_count = 0 :: else fi
}

/* The next life begins with the next job. */
inline end_life() {
  assert(writes % 3 == IDLE || fault_count || HAS_LIAR);
  writes = (writes + 2) / 3 * 3; history = 0; is_stopping = false; has_failed = false;
  EACH { discard(r); is_counted[r] = false }
}

/* One replica runs its daemon, which may also only look at the queue. */
inline execute() {
  assert(own_writes[r] == writes && seen[r] <= queued);
  seen[r] = queued; points = budget;
#ifndef WITHOUT_LEAP
  if :: has_changed[r] -> own_time[r] = queued :: else fi;
#endif
#ifdef WITHOUT_AGREED_CUT
  select(points : 0 .. 2);
#endif
#ifdef WITHOUT_WHOLE_TRANSACTION
  is_cut_freely = true;
#endif
  do
  :: points && own_writes[r] % 3 == IDLE && own_writes[r] / 3 < queued && !is_stopping ->
     own_writes[r]++; assert(own_time[r] > own_writes[r] / 3); break
  :: points && own_writes[r] % 3 == CALLING || (points || !is_cut_freely) && own_writes[r] % 3 == IN_TRANSACTION ->
     own_writes[r]++; points = (points -> points - 1 : 0)
  :: else -> break
  od;
  own_time[r] = queued; has_changed[r] = false;
  vote[r] = own_writes[r] - writes + (is_stopping && own_writes[r] % 3 == IDLE -> EXITS : 0);
#ifdef WITHOUT_TURNS
  if :: vote[r] -> vote[r] = vote[r] + OTHER_ORDER :: true fi;
#endif
  if :: vote[r] || is_start -> own[r] = update_count + 1 :: else fi
}

inline count_restart() {
  equal = 0;
  EACH { equal = equal + (vote[r] == LOST) };
  EACH {
    if
    :: (vote[r] == LOST || !equal) && !is_counted[r] && restarts[r] < SUSPICIOUS ->
       restarts[r]++; is_suspected[r] = is_suspected[r] || restarts[r] == SUSPICIOUS;
#ifndef WITHOUT_ONE_RESTART
       is_counted[r] = true
#endif
    :: else
    fi
  }
}

#ifdef WITHOUT_HISTORY
#define MAY_CONTINUE own[r]
#else
#define MAY_CONTINUE (own[r] == history)
#endif

/* `chosen` is a replica that misses this run and gets its update, or N. */
inline run_daemon() {
  EACH {
    if
    :: r == chosen -> vote[r] = VOID
    :: r != chosen && is_start -> own_writes[r] = writes; own_time[r] = queued; execute()
    :: r != chosen && !is_start && MAY_CONTINUE -> execute()
    :: else -> vote[r] = LOST
    fi
  };
  equal = vote[0];
  if :: HAS_LIAR && !is_start -> if :: vote[0] = LIE :: vote[0] = LOST :: true fi :: else fi;
  result = (N > 2 && vote[1] == vote[N - 1] -> vote[1] : VOID);
  result = (vote[0] == vote[1] || vote[0] == vote[N - 1] -> vote[0] : result);
  if
  :: N == 2 && !has_failed && equal == vote[1] && equal != LOST && result == VOID && forced_count < SUSPICIOUS ->
     forced_count++
  :: else
  fi;
#ifdef WITHOUT_VOID
  result = (result == VOID -> LOST : result);
#endif
  printf("a run with the votes %d and %d has the result %d\n", vote[0], vote[1], result);
  EACH {
    if :: vote[r] != result && own[r] > update_count -> discard(r) :: else fi;
#ifdef WITHOUT_EXCUSE
    is_suspected[r] = is_suspected[r] || (result != VOID && vote[r] != VOID && vote[r] != result)
#endif
  };
  if
  :: result >= LOST ->
     assert(fault_count || HAS_LIAR);
     has_failed = true; reported = life;
#ifndef WITHOUT_COUNT
     if :: result == VOID -> count_restart() :: else fi
#endif
  :: else ->
     if :: result || is_start -> update_count++; history = update_count :: else fi;
     is_parked = (writes + result % EXITS) % 3 == CALLING;
#ifdef WITHOUT_KEPT_CHANGES
     result = (is_parked -> 0 : result);
#endif
     writes = writes + result % EXITS;
     if
     :: result & EXITS ->
        printf("the daemon has stopped\n"); end_life();
#ifndef WITHOUT_PAUSE
        is_paused = true
#endif
     :: else
     fi
  fi
}

#ifdef WITHOUT_NUMBER
#define IS_REPORTED reported
#else
#define IS_REPORTED (reported == life)
#endif
#define IS_ANY_PREPARED (is_prepared[0] || is_prepared[1] || is_prepared[N - 1])
#define MAY_FAIL (fault_count < FAULTS)

active proctype cell() {
  do
  :: atomic {
       select(chosen : 0 .. N - 1);
       if
       :: !chosen && queued < JOBS ->
          queued++; printf("a client queues job %d\n", queued);
          EACH { has_changed[r] = own[r] > 0 }
       :: !chosen && !history && !is_paused && life < LIVES ->
          life++; printf("life %d starts\n", life); is_run = true; is_start = true; chosen = N
       :: !chosen && history -> is_run = true; chosen = N
       :: !chosen && is_parked -> is_parked = false; printf("the call is abandoned\n")
       :: !chosen && history && !is_parked && IS_REPORTED ->
          printf("the failure of life %d is reported\n", reported); assert(has_failed); end_life()
#ifdef WITHOUT_FREEZE
       :: own[chosen] && own_writes[chosen] < 3 * queued ->
          own_writes[chosen]++; printf("daemon %d writes between requests, which is undone\n", chosen)
#endif

       :: MAY_FAIL -> fault_count++; replace(chosen)
       :: MAY_FAIL && history && N > 2 && IS_CORRECT(chosen) -> fault_count++; is_run = true
       :: MAY_FAIL && own[chosen] && queued < JOBS ->
          fault_count++; printf("daemon %d sees a job, and both requests are undone\n", chosen);
          seen[chosen] = queued + 1;
#ifndef WITHOUT_DISCARD
          discard(chosen)
#endif

       :: plan_count < PLANS && !is_leaving ->
          printf("server %d prepares a switch\n", chosen);
          if
#ifndef WITHOUT_STOP
          :: history -> is_stopping = true
#endif
          :: else ->
             is_prepared[chosen] = true;
#ifndef WITHOUT_PAUSE
             is_paused = true
#endif
          fi
       :: plan_count < PLANS && !is_leaving && is_prepared[chosen] ->
          plan_count++; replace(chosen); is_leaving = true; is_prepared[chosen] = false;
#ifndef WITHOUT_SECOND_STOP
          EACH { is_prepared[r] = false }
#endif
       :: is_leaving -> is_leaving = false
       :: is_paused && (is_leaving || !IS_ANY_PREPARED) -> is_paused = false; printf("the pause ends\n")
       :: else
       fi;
       if :: is_run -> select(budget : 0 .. 2); run_daemon() :: else fi;

       assert(writes % 3 != IN_TRANSACTION);
       assert(forced_count < SUSPICIOUS || is_suspected[0]);
       EACH { assert(!is_suspected[r] || HAS_LIAR || fault_count >= SUSPICIOUS); vote[r] = 0 };
       r = 0; chosen = 0; budget = 0; points = 0; result = 0; equal = 0; is_run = false; is_start = false
     }
  od
}
