"""Notes in the administration site."""

from django.contrib import admin

from notes.models import Note

admin.site.register(Note, list_display=["title", "changed"], search_fields=["title", "text"])
