/* The settlement of one request under best-effort determinism.
 *
 * It follows core/voting/settling_voter.py and core/cell/settlement.py. Any domain may vote without an update at any
 * time. Votes with an update are left out: a server may propose either of two updates, as if it had T votes for each.
 * Votes and notices may be lost or late, and each server applies the log at its own pace. Replies are left out, and
 * the timeout for a void request may expire at any time.
 *
 * Invariant: All servers give the request the same update, or all give it none.
 * Bounds: F is f; the cell has F+1 servers. With REJOINS, the last server may leave and join with fresh domains.
 *   With RESTARTS, the cell may restart once.
 * Covers: L14
 *
 * Holds (quick): F=1 REJOINS=1 RESTARTS=1
 * Holds (large): F=2 REJOINS=1 RESTARTS=1
 * Fails (quick): F=1 REJOINS=0 RESTARTS=0 WITHOUT_LATE_SILENCE -- L14: a late vote makes a lagging server answer a read
 * Fails (long): F=1 REJOINS=0 RESTARTS=0 WITHOUT_FIRST_DECISION -- L14: a second entry replaces the update
 * Fails (long): F=1 REJOINS=0 RESTARTS=0 WITHOUT_READER_RULE -- L14: a server votes for no update, then proposes one
 * Fails (long): F=1 REJOINS=0 RESTARTS=0 WITHOUT_PROPOSER_RULE -- L14: a server proposes an update, then votes for none
 * Fails (long): F=1 REJOINS=0 RESTARTS=0 WITHOUT_EVERY_READER -- L14: a server answers a read while a peer may write
 * Fails (long): F=1 REJOINS=1 RESTARTS=0 WITHOUT_ELECTORS -- L14: a server forgets its vote, rejoins and proposes
 * Fails (long): F=1 REJOINS=0 RESTARTS=1 WITHOUT_RESTART_VOID -- L14: an answered read writes after a restart
 */

#define SERVERS (F + 1)
#define LAST (SERVERS - 1)
#define NO_UPDATE 1                   /* a vote, a result or a `Void`; 2 and 3 are updates */

bool is_reader[SERVERS];              /* this process has sent a vote without an update */
byte readers;                         /* mask of the servers that have; a lagging peer counts former processes too */
byte proposal[SERVERS];               /* not yet ordered */
bool has_proposed[SERVERS], has_proposed_update[SERVERS], has_departed[SERVERS];
byte finished[SERVERS];               /* the result on this server */
byte decision;                        /* in the log */
byte outcome;                         /* the first result on any server */
bool has_restarted;
byte s, value;

inline finish(result) {
  printf("server %d finishes with result %d\n", s, result);
  finished[s] = result;
  assert(!outcome || outcome == result);
  outcome = result
}

inline forget(server) {
  proposal[server] = 0; has_proposed[server] = false; has_proposed_update[server] = false; finished[server] = 0;
  is_reader[server] = false
}

#ifdef WITHOUT_PROPOSER_RULE
#define IS_SILENT (finished[s] > NO_UPDATE)
#elif defined(WITHOUT_LATE_SILENCE)
#define IS_SILENT (!finished[s] && has_proposed_update[s])
#else
#define IS_SILENT (finished[s] > NO_UPDATE || (!finished[s] && has_proposed_update[s]))
#endif

#ifdef WITHOUT_READER_RULE
#define IS_WRITER (!has_departed[s])
#elif defined(WITHOUT_ELECTORS)
#define IS_WRITER (!is_reader[s])
#else
#define IS_WRITER (!has_departed[s] && !is_reader[s])
#endif

#ifdef WITHOUT_EVERY_READER
#define IS_CLOSED (readers != 0)
#else
#define IS_CLOSED (readers == (1 << SERVERS) - 1)
#endif

active proctype cell() {
  do
  :: atomic {
       select(value : 1 .. 3);
       select(s : 0 .. LAST);
       if
       :: !is_reader[s] && !IS_SILENT ->
          is_reader[s] = true; readers = readers | 1 << s; printf("server %d sends a vote without an update\n", s)
       :: !finished[s] && !has_proposed[s] && (value == NO_UPDATE || IS_WRITER) ->
          proposal[s] = value; has_proposed[s] = true; has_proposed_update[s] = value != NO_UPDATE;
          printf("server %d proposes %d\n", s, value)
       :: proposal[s] ->
#ifdef WITHOUT_FIRST_DECISION
          decision = proposal[s];
#else
          decision = (decision -> decision : proposal[s]);
#endif
          proposal[s] = 0; printf("the log decides %d\n", decision)
       :: !finished[s] && decision -> finish(decision)
       :: finished[s] && decision -> assert(finished[s] == decision)
       :: !finished[s] && (IS_CLOSED || finished[(s + 1) % SERVERS] == NO_UPDATE) -> finish(NO_UPDATE)

       :: REJOINS && s == LAST && !has_departed[s] ->
          printf("server %d leaves and joins\n", s);
          forget(s); has_departed[s] = true;
          /* It has applied the log up to its join. */
          if
          :: decision -> finish(decision)
          :: else
          fi
       :: RESTARTS && !has_restarted ->
          printf("the cell restarts\n");
          has_restarted = true; readers = 0;
#ifndef WITHOUT_RESTART_VOID
          decision = (decision -> decision : NO_UPDATE);
#endif
          /* No domain votes before its server has applied the restart. */
          for (s : 0 .. LAST) {
            forget(s);
            if
            :: decision -> finish(decision)
            :: else
            fi
          }
       :: else
       fi;
       s = 0; value = 0
     }
  od
}
