// Moves the clip's player to the start frame, and keeps the name of an upload for the note after a reload.
watch('seconds', () => {
  const video = element.querySelector('video');
  if (!video) return;
  video.pause();
  video.currentTime = props.seconds;
});
watch('upload_name', () => sessionStorage.setItem('mw-upload', props.upload_name));
