"""Uploads each TEXT as a file with the tus client, and prints its URL. Usage: tus_upload.py URL TEXT..."""

import io
import sys

from tusclient.client import TusClient

client = TusClient(sys.argv[1], headers={"Authorization": "Bearer alice"})
for text in sys.argv[2:]:
    uploader = client.uploader(file_stream=io.BytesIO(text.encode()))
    uploader.upload()
    print(uploader.url)
