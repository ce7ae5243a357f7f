/* One detached read beside writes, crashes and changes of roles.
 *
 * It follows core/reads/ and core/handlers/domains.py. Two servers have one active domain each. The state of a domain is
 * the number of writes that it has executed. A faulty domain votes as it likes, and may detach without a snapshot. The
 * choice of the position (R1), timeouts and the pause after a crash are left out.
 *
 * Invariant: A reply is the state at the read's position, and no write is blamed for a crash that the read has caused.
 * Bounds: WRITES writes, CHANGES replaced domains and ATTEMPTS attempts. One active domain is faulty at a time.
 * Covers: R6, R7
 *
 * Holds (quick): WRITES=2 CHANGES=2 ATTEMPTS=2
 * Holds (long): WRITES=4 CHANGES=4 ATTEMPTS=4
 * Fails (quick): WRITES=1 CHANGES=0 ATTEMPTS=1 WITHOUT_SNAPSHOT -- R6: a write passes a read that is not detached yet
 * Fails (quick): WRITES=1 CHANGES=1 ATTEMPTS=1 WITHOUT_DOUBT -- R6: a write is blamed for the crash of a read
 * Fails (quick): WRITES=0 CHANGES=1 ATTEMPTS=1 WITHOUT_ACTIVE_VOTERS -- R7: the votes of two successive liars add up
 * Fails (quick): WRITES=1 CHANGES=1 ATTEMPTS=2 WITHOUT_NEW_VOTES -- R7: a vote of the first attempt counts in the second
 */

#define NONE 255
#define LIE 254

mtype = { idle, queued, attached, detached };
mtype read[2] = idle;
byte state[2], snapshot[2], vote[2] = NONE;
bool is_executing[2], is_faulty[2], is_open;
byte ordered, position, changes, attempts, s;

#ifdef WITHOUT_SNAPSHOT
#define HOLDS_WRITES(s) (read[s] == queued && state[s] == position)
#else
#define HOLDS_WRITES(s) (read[s] == queued && state[s] == position || read[s] == attached)
#endif
#ifdef WITHOUT_DOUBT
#define BLAMES_WRITE(s) is_executing[s]
#else
#define BLAMES_WRITE(s) (is_executing[s] && read[s] != detached)
#endif

inline replace() {
#ifdef WITHOUT_ACTIVE_VOTERS
  is_open = is_open && read[s] == idle;
#else
  is_open = false;
#endif
  changes++; read[s] = idle; is_executing[s] = false; is_faulty[s] = false;
  printf("server %d has another active domain\n", s)
}

active proctype cell() {
  do
  :: atomic {
       select(s : 0 .. 1);
       if
       :: ordered < WRITES -> ordered++
       :: !is_executing[s] && state[s] < ordered && !HOLDS_WRITES(s) -> is_executing[s] = true
       :: is_executing[s] -> is_executing[s] = false; state[s]++; printf("domain %d executes write %d\n", s, state[s])

       :: !is_open && attempts < ATTEMPTS ->
#ifndef WITHOUT_NEW_VOTES
          vote[0] = NONE; vote[1] = NONE;
#endif
          is_open = true; attempts++; position = ordered; read[0] = queued; read[1] = queued;
          printf("the read gets position %d\n", position)
       :: read[s] == queued && state[s] == position && !is_executing[s] -> read[s] = attached
       :: read[s] == attached -> read[s] = detached; snapshot[s] = state[s]; printf("domain %d detaches\n", s)
       :: read[s] == attached || read[s] == detached ->
          if
          :: vote[s] = (read[s] == detached -> snapshot[s] : state[s])
          :: is_faulty[s] -> vote[s] = state[s]
          :: is_faulty[s] -> vote[s] = LIE
          fi;
          read[s] = idle; snapshot[s] = 0; printf("domain %d votes %d\n", s, vote[s])
       :: is_open && vote[0] != NONE && vote[0] == vote[1] -> assert(vote[0] == position)

       :: !is_faulty[0] && !is_faulty[1] -> is_faulty[s] = true; printf("domain %d becomes faulty\n", s)
       :: changes < CHANGES -> replace()
       :: changes < CHANGES && (read[s] == attached || read[s] == detached) ->
          printf("the read crashes domain %d\n", s); assert(!BLAMES_WRITE(s)); replace()
       :: else
       fi;
       s = 0
     }
  od
}
