/* Voting on one request under strict determinism, as one server sees it.
 *
 * It follows core/voting/vote_count.py, voter.py and CellState.recompute_thresholds. One server is enough: each counts
 * by itself, and a StableNotice only copies a result. The server may lag behind the log, and may have left without
 * knowing it. Any domain may be activated at any time. A liar that votes correctly or not at all
 * is like a correct domain that is late. Joins, and convictions for other requests, are left out.
 *
 * Invariant: With at most f faults, the stable result is the correct one, so only liars are proven faulty. With more,
 *   a wrong result is never stable on a server that holds more than f' votes against it.
 * Bounds: F is f; the cell has F+1 servers with two domains each. There are at most F+EXCESS faults: lying domains and
 *   crashed servers. At most SLOW servers leave although they are only slow. Liars choose from two wrong results.
 * Covers: S1, S2, L10
 *
 * Holds (quick): F=1 SLOW=1 EXCESS=3
 * Holds (large): F=2 SLOW=1 EXCESS=2
 * Holds (large): F=3 SLOW=1 EXCESS=0
 * Fails (quick): F=1 SLOW=1 EXCESS=0 WITHOUT_UNFENCED_VOTE -- S2: one liar decides after a slow server has left
 * Fails (long): F=1 SLOW=0 EXCESS=0 WITHOUT_ONE_VOTE -- S1: a liar repeats its vote
 * Fails (long): F=1 SLOW=0 EXCESS=0 WITHOUT_FAULT_PER_DOMAIN -- S1: both domains of one server lie
 * Fails (long): F=1 SLOW=0 EXCESS=0 WITHOUT_THRESHOLD -- L10: f' equal votes are all lies
 * Fails (long): F=2 SLOW=0 EXCESS=1 WITHOUT_DISSENT_LIMIT -- L10: T falls, and the liars win a tie
 * Fails (long): F=2 SLOW=2 EXCESS=0 -- Limit: two slow servers leave, and both domains of the last one lie
 */

#define SERVERS (F + 1)
#define DOMAINS (2 * SERVERS)
#define SERVER_OF(d) ((d) / 2)
#define CORRECT 1
#define F_PRIME (F - left_count)

#if defined(WITHOUT_UNFENCED_VOTE)
#define T (F_PRIME + 1)
#elif defined(WITHOUT_THRESHOLD)
#define T F_PRIME
#else
#define T (F_PRIME + 1 + has_unfenced)
#endif

#ifdef WITHOUT_FAULT_PER_DOMAIN
#define COST (vote[d ^ 1] <= CORRECT)
#else
#define COST 1
#endif

bool has_left[SERVERS], has_unfenced, is_stable;
byte vote[DOMAINS];                   /* 0: none has arrived */
byte left_count, fault_count, slow_count;
byte repeated;                        /* repetitions of the wrong result 2 that were counted */
byte d, s, result, votes_for, against;

inline count() {
  votes_for = (result == 2 -> repeated : 0);
  for (d : 0 .. DOMAINS - 1) {
    if
    :: vote[d] && !has_left[SERVER_OF(d)] && vote[d] == result -> votes_for++
    :: vote[d] && !has_left[SERVER_OF(d)] && vote[d] != result -> against++
    :: else
    fi
  }
#ifdef WITHOUT_DISSENT_LIMIT
  is_stable = votes_for > 0 && votes_for >= T;
#else
  is_stable = votes_for > 0 && votes_for >= T && against <= F_PRIME;
#endif
  if
  :: is_stable ->
     printf("result %d is stable with %d votes for and %d against\n", result, votes_for, against);
     assert(result == CORRECT || (fault_count > F && against <= F_PRIME))
  :: else
  fi
}

active proctype cell() {
  do
  :: atomic {
       !is_stable;
       select(d : 0 .. DOMAINS - 1);
       s = SERVER_OF(d);
       if
       :: !vote[d] -> vote[d] = CORRECT; printf("domain %d votes correctly\n", d)
       :: !vote[d] && fault_count + COST <= F + EXCESS ->
          fault_count = fault_count + COST; select(result : 2 .. 3); vote[d] = result;
          printf("domain %d lies: %d\n", d, result)
#ifdef WITHOUT_ONE_VOTE
       :: vote[d] == 2 && repeated < F -> repeated++; printf("domain %d repeats its vote\n", d)
#endif
       :: s > 0 && !has_left[s] ->
          if
          :: fault_count < F + EXCESS -> fault_count++; printf("server %d crashes and is fenced\n", s)
          :: fault_count < F + EXCESS -> fault_count++; has_unfenced = true; printf("server %d crashes\n", s)
          :: slow_count < SLOW -> slow_count++; has_unfenced = true; printf("server %d is slow and leaves\n", s)
          :: else -> goto counted
          fi;
          has_left[s] = true; left_count++
       :: else
       fi;
       /* The server counts after every input. Of equally many votes, either result may come first. */
       if
       :: result = 1
       :: result = 2
       :: result = 3
       fi;
       d_step { count() };
counted:
       d = 0; s = 0; result = 0; votes_for = 0; against = 0
     }
  od
}
