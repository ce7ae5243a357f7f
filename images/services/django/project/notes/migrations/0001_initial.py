"""Creates the table of notes."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            "Note",
            [
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("title", models.CharField(max_length=200)),
                ("text", models.TextField()),
                ("attachment", models.FileField(blank=True, upload_to="%Y/%m")),
                ("changed", models.DateTimeField(auto_now=True)),
            ],
        ),
    )
