// Copies a command when its button is pressed.
document.addEventListener('click', event => {
  const button = event.target.closest('.mw-copy');
  if (!button) return;
  // `navigator.clipboard` does not exist on pages that another machine serves without HTTPS.
  getSelection().selectAllChildren(button.parentNode.querySelector('code'));
  button.textContent = document.execCommand('copy') ? 'Copied' : 'Press Ctrl+C';
  setTimeout(() => { button.textContent = 'Copy'; }, 2000);
});
