/* The clean disks of one server in a cell with f = 1, and the votes of their clones.
 *
 * It follows core/clean_disks/, CellState.counted and Booting.maybe_begin. The other server has two domains that have
 * loaded snapshots. A state is only right or wrong, and all wrong states give the same wrong result. A request is
 * voted on at every moment, by any domains. A fault of a disk is taken to be over when the disk has reached the age of
 * its rebuild or a scrub has reported it, and its clones are retired. The next fault may then follow.
 *
 * Invariant: A wrong result never has T = 2 votes that count. Between replacements, the server has two voters.
 * Bounds: One fault at a time, of a domain or of a clean disk. Any number of faults, replacements and rebuilds.
 * Covers: D6, D7, D8, D9, D10, D11, D12
 *
 * Holds (quick): F=1
 * Fails (long): F=1 WITHOUT_OTHER_DISK -- D6: the domains of a server are twins, and so only one voter
 * Fails (long): F=1 WITHOUT_ONE_VOTER -- D7: the old and the new clone of a damaged disk confirm each other
 * Fails (long): F=1 WITHOUT_UPDATER -- D8: the fault of a replica outlasts it on the disk that was made from it
 * Fails (long): F=1 WITHOUT_CLOSING -- D9: a copy of a disk that is being written is wrong without any fault
 * Fails (long): F=1 WITHOUT_GAP_CHECK -- D10: a disk that lacks an update is wrong without any fault
 * Fails (long): F=1 WITHOUT_CONDEMNING -- D11: reported damage comes back with the next clone
 * Fails (long): F=1 WITHOUT_REBUILD -- D12: an intruder stays on a disk for ever
 */

#define SLOTS 3
#define NONE 0
/* An origin is a disk and its build. Two builds of a disk have clones at the same time, so three numbers suffice. */
#define ORIGIN(k) (1 + 3 * (k) + build[k])
#define HAS_CLONE(o) ((runs[0] && origin[0] == (o)) || (runs[1] && origin[1] == (o)) || (runs[2] && origin[2] == (o)))
#define TWINS(a, b) (runs[a] && runs[b] && origin[a] != NONE && origin[a] == origin[b])
#define WRONG(a) (runs[a] && is_wrong[a])
#ifdef WITHOUT_ONE_VOTER
#define ECHOES(a, b) false
#else
#define ECHOES(a, b) (TWINS(a, b) && is_wrong[b])
#endif
#define WRONG_VOTES (is_peer_wrong + WRONG(0) + (WRONG(1) && !ECHOES(1, 0)) + (WRONG(2) && !ECHOES(2, 0) && !ECHOES(2, 1)))

mtype = { no_fault, of_domain, of_peer, of_disk, of_former_disk };
mtype fault = no_fault;
byte faulty;                          /* the slot, or the origin */

bool exists[2], is_damaged[2], is_open[2], has_gap[2];
byte build[2];
bool runs[SLOTS], is_wrong[SLOTS], is_peer_wrong;
byte origin[SLOTS];
byte leaving = 0, staying = 1, fresh = 2, k;

inline discard() {
  exists[k] = false; is_damaged[k] = false; is_open[k] = false; has_gap[k] = false
}

inline end_disk_fault() {
  if
  :: fault == of_disk && faulty == ORIGIN(k) -> fault = of_former_disk
  :: else
  fi
}

active proctype server() {
  runs[0] = true; runs[1] = true;
  do
  :: atomic {
       select(k : 0 .. 1);
       if
       :: fault == no_fault && !is_wrong[staying] -> fault = of_domain; faulty = staying; is_wrong[staying] = true;
          printf("a domain becomes faulty\n")
       :: fault == no_fault -> fault = of_peer; is_peer_wrong = true; printf("a domain of the other server lies\n")
       :: fault == of_peer -> fault = no_fault; is_peer_wrong = false; printf("the other server replaces it\n")
       :: fault == no_fault && exists[k] -> fault = of_disk; faulty = ORIGIN(k); is_damaged[k] = true;
          printf("disk %d is damaged\n", k)

       :: !exists[k] && !HAS_CLONE(1 + 3 * k + (build[k] + 1) % 3) ->
          exists[k] = true; build[k] = (build[k] + 1) % 3; printf("disk %d is built from a voted snapshot\n", k)
#ifdef WITHOUT_UPDATER
          ; is_damaged[k] = is_wrong[staying]
#endif
       :: exists[k] -> is_open[k] = !is_open[k]; printf("the updater of disk %d starts or closes it\n", k)
       :: exists[k] -> has_gap[k] = true; printf("an update that disk %d lacks is lost\n", k)
       :: exists[k] -> end_disk_fault(); printf("disk %d is old\n", k)
#ifndef WITHOUT_REBUILD
          ; discard()
#endif
       :: exists[k] && is_damaged[k] && HAS_CLONE(ORIGIN(k)) -> end_disk_fault(); printf("a scrub reports a clone\n")
#ifndef WITHOUT_CONDEMNING
          ; discard()
#endif

       :: !runs[fresh] -> runs[fresh] = true; origin[fresh] = NONE; printf("a fresh domain loads a snapshot\n")
       :: (!runs[fresh] && exists[k]
#ifndef WITHOUT_OTHER_DISK
          && origin[staying] != ORIGIN(k)
#endif
#ifndef WITHOUT_CLOSING
          && !is_open[k]
#endif
#ifndef WITHOUT_GAP_CHECK
          && !has_gap[k]
#endif
          ) -> runs[fresh] = true; origin[fresh] = ORIGIN(k); is_wrong[fresh] = is_damaged[k] || is_open[k] || has_gap[k];
          printf("a fresh domain starts on a copy of disk %d\n", k)
       :: runs[fresh] ->
          runs[leaving] = false; is_wrong[leaving] = false; origin[leaving] = NONE; printf("the old domain is retired\n");
          if
          :: fault == of_domain && faulty == leaving -> fault = no_fault
          :: else
          fi;
          k = leaving; leaving = staying; staying = fresh; fresh = k;
          assert(!TWINS(leaving, staying))
       fi;
       if
       :: fault == of_former_disk && !HAS_CLONE(faulty) -> fault = no_fault
       :: else
       fi;
       faulty = (fault == no_fault -> 0 : faulty); k = 0;
       assert(WRONG_VOTES <= F)
     }
  od
}
