import work
from huey import RedisHuey, crontab

huey = RedisHuey(host="cache")
note = huey.task()(work.note)
application = work.site(lambda name, delay_s: note.schedule((name,), delay=delay_s) if delay_s else note(name))


@huey.periodic_task(crontab())
def tick():
    work.note("tick")
